"""Choosing among several GPUs. `tests/devices` computes on a simulated one."""

from __future__ import annotations

import pytest
import torch

from murmura.swarm.hosting import device
from murmura.swarm.hosting.errors import DeviceError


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
    assert 0 < device.check_device("cuda:0") < device._ERROR_MAX / 4
