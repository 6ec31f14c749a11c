"""Activations that are kept from a forward to its backward change the work, and no result."""

from __future__ import annotations

import weakref

import pytest
import torch

from murmura.swarm.pipeline.stage.activations import KeptForwards
from murmura.swarm.pipeline.stage.model import HostedStage
from testkit.swarm.tiny import tensors_of, tiny_dataset, tiny_run

RUN = tiny_run()
PLENTY = 1 << 30
X = tensors_of(tiny_dataset(RUN).training_batch(0, 0))[0]


def stages(spare_bytes: int = PLENTY) -> tuple[HostedStage, HostedStage]:
    """Return one that keeps activations, and one that computes them again."""
    return HostedStage(RUN, 0, spare_bytes=spare_bytes), HostedStage(RUN, 0)


def computed(stage: HostedStage, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Note how many sequences each forward pass has from now on."""
    passes: list[int] = []
    whole = stage.module.forward

    def forward(x: torch.Tensor) -> torch.Tensor:
        passes.append(len(x))
        result: torch.Tensor = whole(x)
        return result

    monkeypatch.setattr(stage.module, "forward", forward)
    return passes


def test_a_backward_of_what_was_kept_computes_nothing_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    keeps, repeats = stages()
    passes = computed(keeps, monkeypatch)
    y = keeps.forward(X, key="a")
    assert torch.equal(y, repeats.forward(X))
    keeps.backward(X, torch.ones_like(y), count=True, key="a")
    repeats.backward(X, torch.ones_like(y), count=True)
    assert torch.equal(keeps.gradient(), repeats.gradient())
    assert passes == [len(X)]
    assert keeps.kept.used_bytes == 0


def test_a_stage_in_the_middle_passes_the_same_gradient_down() -> None:
    keeps, repeats = HostedStage(RUN, 1, spare_bytes=PLENTY), HostedStage(RUN, 1)
    x = torch.randn_like(stages()[1].forward(X))
    grad_y = torch.randn_like(keeps.forward(x, key=1))
    down = keeps.backward(x, grad_y, count=True, key=1)
    again = repeats.backward(x, grad_y, count=True)
    assert down is not None
    assert again is not None
    assert torch.equal(down, again)


def test_another_input_under_the_same_key_is_computed() -> None:
    keeps, repeats = stages()
    y = keeps.forward(X, key="a")
    other = X.flip(0)
    keeps.backward(other, torch.ones_like(y), count=True, key="a")
    repeats.backward(other, torch.ones_like(y), count=True)
    assert torch.equal(keeps.gradient(), repeats.gradient())


def test_nothing_is_kept_over_a_step() -> None:
    keeps, repeats = stages()
    y = keeps.forward(X, key="a")
    step = torch.full_like(keeps.flat, 0.01)
    for stage in (keeps, repeats):
        stage.apply_step(step, clip_scale=1.0, step=0)
        stage.backward(X, torch.ones_like(y), count=True, key="a")
    assert torch.equal(keeps.gradient(), repeats.gradient())


def test_no_more_is_kept_than_there_is_room_for() -> None:
    one, _ = stages()
    one.forward(X, key=0)
    room = int(2.5 * one.kept.used_bytes)
    assert room > X.nbytes
    keeps, _ = stages(room)
    for key in range(10):
        keeps.forward(X, key=key)
    assert keeps.kept.used_bytes == 2 * one.kept.used_bytes


def test_a_saved_view_counts_as_its_storage_and_parameters_do_not() -> None:
    kept, weight = KeptForwards(PLENTY), torch.nn.Parameter(torch.ones(1000, 10))
    x = torch.ones(2, 10, requires_grad=True)
    y = kept.add(0, x, lambda x: (x @ weight.t())[:, :1].sin())
    assert kept.used_bytes == x.nbytes + 2 * 1000 * 4 + y.nbytes


def test_a_measured_forward_is_freed_without_its_backward() -> None:
    kept = KeptForwards(PLENTY)
    output = weakref.ref(kept.add(0, torch.ones(2, 3, requires_grad=True), torch.exp))
    kept.clear()
    assert output() is None


def test_a_stage_that_runs_out_of_memory_counts_once(monkeypatch: pytest.MonkeyPatch) -> None:
    tight, ample = stages()
    grad_y = torch.ones_like(tight.forward(X, key="other"))
    forward = tight.module.forward

    def limited(x: torch.Tensor) -> object:
        if tight.kept.used_bytes or len(x) > 1:
            raise torch.OutOfMemoryError
        return forward(x)

    monkeypatch.setattr(tight.module, "forward", limited)
    tight.retrying(lambda: tight.backward(X, grad_y, count=True))
    ample.backward(X, grad_y, count=True)
    assert tight.counted == 1
    torch.testing.assert_close(tight.gradient(), ample.gradient())
    with pytest.raises(torch.OutOfMemoryError):
        tight.retrying(lambda: limited(X))
