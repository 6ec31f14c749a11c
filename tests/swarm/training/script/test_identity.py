"""Who may meet: the same names and shapes, in any precision, order and wrapping."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from murmura.protocols.run import ScriptModelSpec
from murmura.swarm.training.script.identity import (
    attached_spec,
    difference,
    folded,
    trained_and_frozen,
    unfolded,
)


class Net(nn.Module):
    def __init__(self, *, layers: int = 12, width: int = 4) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(width, width) for _ in range(layers))
        self.head = nn.Linear(width, 2)


def spec_of(model: nn.Module, *, reverse: bool = False, freeze: str = "") -> ScriptModelSpec:
    trained = [p for name, p in model.named_parameters() if not freeze or freeze not in name]
    groups = [{"params": [p]} for p in trained]
    optimizer = torch.optim.SGD(groups[::-1] if reverse else groups, lr=0.1)
    return attached_spec(*trained_and_frozen(model, optimizer))


def test_precision_order_and_wrappers_make_no_other_model() -> None:
    ours = spec_of(Net())
    assert spec_of(Net().bfloat16()) == ours
    assert spec_of(Net(), reverse=True) == ours
    assert spec_of(torch.compile(Net(), backend="eager")) == ours  # type: ignore[arg-type] # is a module, and torch does not say so
    assert spec_of(nn.ModuleDict({"module": Net()})) == ours
    assert list(ours.tensors or ()) == [
        "head.bias", "head.weight", "layers.0-11.bias", "layers.0-11.weight"
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("other", "told"),
    [
        (Net(width=5), "head.weight has the shape 2x4 there, and 2x5 here"),
        (Net(layers=11), "layers.11.bias (4) is trained there, and not here"),
        (Net(layers=13), "layers.12.bias (4) is trained here, and not there"),
    ],
)
def test_what_differs_is_named(other: nn.Module, told: str) -> None:
    assert difference(spec_of(Net()), spec_of(other)) == told


def test_what_is_frozen_must_be_the_same_in_any_precision() -> None:
    ours = spec_of(Net(), freeze="layers")
    assert spec_of(Net().bfloat16(), freeze="layers") == ours
    other = Net()
    with torch.no_grad():
        other.layers[3].weight.mul_(1.5)  # type: ignore[union-attr, operator]
    assert "frozen weights differ" in difference(ours, spec_of(other, freeze="layers"))


def test_lines_stand_for_the_same_tensors() -> None:
    shapes = {"a.0.b": (1,), "a.1.b": (1,), "a.3.b": (1,), "a.2.b": (2,), "c": (), "5.w": (3,)}
    assert unfolded(dict(folded(shapes))) == shapes


def test_a_strangers_lines_take_little_memory() -> None:
    assert len(unfolded({f"{i}.0-999999999.w": (1,) for i in range(400)})) < 100_000
