"""Choosing among several GPUs. `tests/devices` computes on a simulated one."""

from __future__ import annotations

import pytest
import torch

from murmura.swarm.runtime.hosting import device
from murmura.swarm.runtime.hosting.device_names import setting_problem
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.training.learner.workers.opening import idle_gpus


@pytest.fixture
def selected(monkeypatch, gpus):
    """The devices made current. Each pretend GPU computes on the CPU, in bfloat16."""
    calls, trial = [], device._trial

    def in_bfloat16(where):
        with torch.autocast("cpu", torch.bfloat16, enabled=where.type == "cuda"):
            return trial(torch.device("cpu"))

    trial(torch.device("cpu"))  # autograd counts the real devices first
    monkeypatch.setattr(torch.cuda, "is_available", lambda: gpus > 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    monkeypatch.setattr(torch.cuda, "set_device", calls.append)
    monkeypatch.setattr(device, "_trial", in_bfloat16)
    monkeypatch.setattr(device, "choice", device.Choice())
    return calls


@pytest.mark.parametrize(
    ("gpus", "wanted", "found"),
    [
        (0, "auto", "cpu"),
        (2, "auto", "cuda:0"),
        (2, "cpu", "cpu"),
        (2, "cuda", "cuda:0"),
        (2, "cuda:1", "cuda:1"),
    ],
)
def test_the_wanted_device_is_selected(selected, wanted, found):
    assert device.find_device(wanted) == found
    assert selected == ([] if found == "cpu" else [found])


@pytest.mark.parametrize(("gpus", "message"), [(0, "finds no GPU"), (1, "finds only cuda:0")])
def test_a_missing_device_is_named(selected, message):
    with pytest.raises(DeviceError, match=message):
        device.find_device("cuda:1")


@pytest.mark.parametrize("gpus", [1])
def test_the_check_leaves_a_margin_for_bfloat16(selected):
    assert 0 < device.check_device("cuda:0") < device.ERROR_MAX / 4


@pytest.mark.parametrize(
    ("gpus", "wanted", "found"),
    [
        (0, "all", ["cpu"]),
        (3, "all", ["cuda:0", "cuda:1", "cuda:2"]),
        (3, "auto", ["cuda:0"]),
        (3, "cuda:2, cuda", ["cuda:2", "cuda:0"]),
        (3, "cpu,cpu", ["cpu", "cpu"]),
    ],
)
def test_of_several_devices_only_the_first_is_opened_here(selected, wanted, found):
    assert device.find_devices(wanted) == found
    assert selected == ([] if found[0] == "cpu" else found[:1])


@pytest.mark.parametrize("gpus", [3])
def test_only_auto_reports_idle_gpus(selected):
    assert idle_gpus("auto", torch.device("cuda:0")) == ["cuda:1", "cuda:2"]
    assert (
        idle_gpus("cuda:0", torch.device("cuda:0")) == idle_gpus("auto", torch.device("cpu")) == []
    )
    with pytest.raises(DeviceError, match="asks for cuda:3"):
        device.find_devices("cuda:0,cuda:3")


@pytest.mark.parametrize(
    ("setting", "problem"),
    [
        ("cuda,cuda:0", "twice"),
        ("cpu,cuda:0", "not both"),
        ("cuda:0,", "must be"),
        ("auto,cpu", "must be"),
        ("0,1", "cuda:0,cuda:1"),
    ],
)
def test_a_wrong_list_of_devices_is_explained(setting, problem):
    assert problem in setting_problem(setting)
