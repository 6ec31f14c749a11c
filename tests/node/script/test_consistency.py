"""Differences between peers' models that averaging does not remove are reported by name."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgpack
import pytest
import torch
from safetensors.torch import save_model
from torch import nn

import murmura
from murmura.node.commands.script.join import Swarm
from murmura.protocols.ids import PeerID
from murmura.protocols.models.fingerprint import PAGE_ENTRIES, Page, bounded, differences, digest_of
from murmura.protocols.schema import decode, encode
from murmura.swarm.runtime.calls import Answer, Incoming
from murmura.swarm.runtime.calls.endpoints import HEADER_BYTES
from murmura.swarm.training.script.consistency import ConsistencyMonitor
from murmura.swarm.training.script.fingerprints import FingerprintExchange
from murmura.swarm.training.script.unshared import UnsharedState
from testkit.node.script.attaching import STEPS, TOGETHER, make_model, run_of, script, train
from testkit.node.script.scripts import play

PEER = PeerID(b"\x12\x20" + bytes(32))
CHANGES: dict[str, Callable[[Any], object]] = {
    "base.weight": lambda model: model.base.weight[3, 5].add_(1),
    "base.scaling": lambda model: model.base.scaling.update(default=8.0),
    "norm.eps": lambda model: setattr(model.norm, "eps", 0.1),
    "norm.running_mean": lambda model: model.norm(torch.ones(2, 4)),
    "act.__class__": lambda model: setattr(model, "act", nn.Tanh()),
    "extra.weight": lambda model: model.add_module("extra", nn.Linear(1, 1)),
    "offset": lambda model: model.offset.add_(1),
    "adjacency": lambda model: model.adjacency.mul_(2),
}


def build() -> Any:
    torch.manual_seed(0)
    model: Any = nn.Module()
    model.base = nn.Linear(200, 200).requires_grad_(False)
    model.base.scaling = {"default": 2.0}
    model.norm, model.act = nn.BatchNorm1d(4), nn.ReLU()
    model.offset = torch.zeros(2, dtype=torch.complex64)
    model.register_buffer("adjacency", torch.eye(2).to_sparse())
    return model


def monitor_of(model: Any) -> ConsistencyMonitor:
    shared = list(model.norm.named_parameters())
    return ConsistencyMonitor(UnsharedState(model, torch.optim.SGD(shared), shared))


@pytest.mark.parametrize("name", CHANGES)
def test_a_difference_is_named_between_peers_and_over_time(name: str) -> None:
    model = build()
    monitor = monitor_of(model)
    CHANGES[name](model)
    monitor.compare(PEER, monitor_of(model).fingerprint)
    monitor.check()
    monitor.check()
    assert [name in warning for warning in monitor.warnings] == [True, True]


def test_dtypes_wrappers_modes_and_shared_parameters_are_not_differences() -> None:
    model = build().bfloat16().eval()
    model.norm.weight.data.add_(1)
    model.base = nn.ModuleDict({"_orig_mod": model.base})
    model.added_by_a_newer_library = True
    assert not differences(monitor_of(build()).fingerprint, monitor_of(model).fingerprint)


def test_strings_are_not_disclosed() -> None:
    model = build()
    model.token = "secret"
    assert "secret" not in monitor_of(model).fingerprint["token"]


def test_warnings_about_peers_are_bounded_and_printable() -> None:
    monitor = monitor_of(build())
    for _ in range(20):
        monitor.compare(PEER, {**monitor.fingerprint, "\x1b[2J": "tensor \n"})
    assert 0 < len(monitor.warnings) < 20
    assert all(warning.isprintable() for warning in monitor.warnings)


def test_the_largest_page_fits_in_a_header() -> None:
    entries = bounded({f"{'ü' * 300}{index}": "ü" * 300 for index in range(PAGE_ENTRIES)})
    message = encode(Page(digest_of(entries), dict(entries)))
    assert len(decode(Page, message).entries) == PAGE_ENTRIES
    assert len(msgpack.packb(message)) < HEADER_BYTES - 1024


@pytest.mark.slow
def test_both_peers_learn_of_a_setting_beyond_the_first_page(tmp_path: Path) -> None:
    warnings: list[list[str]] = [[], []]

    def body(index: int, swarm: Swarm) -> None:
        model = make_model(index)
        vars(model).update({f"setting{n}": n for n in range(PAGE_ENTRIES)}, alpha=index)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with murmura.attach(optimizer, swarm, model=model) as attached:
            while not all(warnings):
                train(model, optimizer)
                warnings[index] = attached.status()["services"]["collective"]["warnings"]

    play(tmp_path, run_of(make_model(0), steps=None), partial(body, 0), partial(body, 1))
    assert "alpha (0 here, 1 there)" in warnings[0][0]
    assert "alpha (1 here, 0 there)" in warnings[1][0]


@pytest.mark.slow
@pytest.mark.parametrize("service", ["absent", "malformed"])
def test_training_does_not_depend_on_the_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, service: str
) -> None:
    async def malformed(self: FingerprintExchange, incoming: Incoming) -> Answer:
        return Answer({"entries": 7})

    if service == "absent":
        monkeypatch.setattr(FingerprintExchange, "wire", lambda self: {})
    else:
        monkeypatch.setattr(FingerprintExchange, "_answer", malformed)
    one, other = make_model(1), make_model(2)
    assert all(map(torch.equal, *play(tmp_path, run_of(one), script(one, 1), script(other, 2))))


def test_parameters_that_are_trained_later_are_named(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model = make_model(1)
    model.get_submodule("0").requires_grad_(False)

    def body(swarm: Swarm) -> None:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with murmura.attach(optimizer, swarm, model=model):
            train(model, optimizer)
            assert "not averaged" not in caplog.text
            model.requires_grad_(True)
            optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]})
            train(model, optimizer)

    play(tmp_path, run_of(model, murmura.DiLoCo()), body)
    assert "0.weight, 0.bias, parameter.4" in caplog.text


@pytest.mark.slow
def test_the_optimizer_wrapper_averages_ordinary_tensors(tmp_path: Path) -> None:
    def body(index: int, swarm: Swarm) -> bytes:
        model, path = make_model(index), tmp_path / f"{index}.safetensors"
        optimizer = murmura.Optimizer(swarm, torch.optim.SGD(model.parameters(), 0.0), model=model)
        train(model, optimizer, steps=STEPS)
        save_model(model, str(path))
        return path.read_bytes()

    run = murmura.script_run("test", torch.optim.SGD(make_model(0).parameters()), TOGETHER)
    first, second = play(tmp_path, run, partial(body, 0), partial(body, 1))
    assert first == second


def test_unusual_tensors_do_not_stop_a_script():
    model = torch.nn.Linear(2, 2)
    model.last = torch.arange(4).view(1, 4)[:, 1]
    model.ragged = torch.nested.nested_tensor([torch.ones(1), torch.ones(2)], layout=torch.jagged)
    found = UnsharedState(model, torch.optim.SGD(model.parameters()), []).fingerprint()
    assert ["unreadable" in found[name] for name in ("last", "ragged")] == [False, True]
