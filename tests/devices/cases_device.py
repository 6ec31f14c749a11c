"""Choosing and checking a GPU, and progress on autograd's device thread."""

from __future__ import annotations

import math
import threading
from itertools import count

import pytest
import torch
from torch import nn

from murmura.node.commands.doctor.gpu_check import check_gpus
from murmura.node.machine.host import gpu_memory
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.device import find_device, find_devices, free_bytes, precision
from murmura.swarm.runtime.hosting.errors import DeviceError
from murmura.swarm.runtime.hosting.progress import Activity, watch_layers
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.learner.runs import RUN
from tests.devices.card import CARD, NAME, SETTING


def test_the_simulation_has_the_rules_of_a_gpu(card):
    card.require_simulation()
    before = free_bytes(CARD)
    x = torch.ones(256, device=CARD)
    assert free_bytes(CARD) == before - 1024
    with pytest.raises(RuntimeError, match="device"):
        x + torch.ones(256)
    with pytest.raises(RuntimeError, match="device"):
        x.index_select(0, torch.tensor([0]))
    with pytest.raises(TypeError):
        x.numpy()
    card.capacity = card.used
    with pytest.raises(torch.OutOfMemoryError):
        x.clone()


def test_memory_runs_out_although_the_driver_would_page(card, monkeypatch, tmp_path):
    card.pages = True
    card.capacity = card.used + (1 << 30)
    monkeypatch.setattr("murmura.swarm.runtime.hosting.device.PAGING_DRIVER", tmp_path)
    find_device(SETTING)
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(1 << 30, dtype=torch.uint8, device=CARD)
    card.take(taken := 1 << 29)  # before the next plan
    try:
        assert free_bytes(CARD) <= 1 << 28
        assert card.allowed == pytest.approx(card.used + free_bytes(CARD))
    finally:
        card.free(taken)


def test_more_than_the_free_memory_is_refused(card):
    if SETTING != "cuda":
        pytest.skip("an Apple GPU shares the host's memory")
    find_device(SETTING)
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(free_bytes(CARD) + (1 << 30), dtype=torch.uint8, device=CARD)


def test_a_product_of_inner_size_one_needs_no_compiler(card, monkeypatch, tmp_path):
    """The backward pass of a block of one query has it."""
    monkeypatch.setenv("CC", "false")
    monkeypatch.setenv("TRITON_CACHE_DIR", str(tmp_path))
    columns, rows = torch.rand(4, 8, 1), torch.rand(4, 1, 8)
    torch.testing.assert_close(torch.bmm(columns.to(CARD), rows.to(CARD)).cpu(), columns @ rows)


def test_doctor_names_a_missing_compiler(card, monkeypatch):
    card.require_simulation()
    monkeypatch.setenv("PATH", "")
    monkeypatch.delenv("CC", raising=False)
    assert "needs gcc and python3-dev" in check_gpus()[0].detail


def test_a_working_gpu_is_used(card):
    assert find_device(SETTING) == NAME
    card.require_simulation()
    assert find_device("auto") == NAME
    (finding,) = check_gpus()
    assert finding.ok
    assert finding.detail.startswith("card:0 (simulated, 8 GB) matches the CPU")


@pytest.mark.parametrize(
    ("fault", "value", "message"),
    [
        ("has_kernels", False, "cannot compute: no kernel image"),
        ("capacity", 0, "cannot compute: card out of memory"),
        ("product_factor", 1.05, "wrong results"),
        ("product_factor", math.nan, "wrong results"),
    ],
)
def test_a_faulty_gpu_is_reported_and_not_used(card, caplog, fault, value, message):
    setattr(card, fault, value)
    assert find_device("auto") == "cpu"
    assert message in caplog.text
    with pytest.raises(DeviceError, match=message):
        find_device("cuda")
    (finding,) = check_gpus()
    assert not finding.ok
    assert message in finding.detail


@pytest.mark.parametrize(("capability", "enabled"), [((7, 5), False), ((8, 0), True)])
def test_bfloat16_needs_hardware_support(card, capability, enabled):
    card.capability = capability
    with precision(CARD):
        assert torch.is_autocast_enabled(CARD.type) == enabled


def test_a_backward_pass_is_followed_on_the_device_thread(card):
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)).to(CARD)
    watch_layers(model)
    activity, threads = Activity(count().__next__), []
    with activity:
        y = model(torch.ones(1, 2, device=CARD))
        y.register_hook(lambda _: threads.append(threading.get_ident()))
        y.sum().backward()
        assert threads[0] != threading.get_ident()
        assert activity.progress.layers_computed == 4


def test_a_round_copies_its_blocks_without_waiting_for_the_whole_queue(card, monkeypatch):
    monkeypatch.setattr(spool, "BLOCK_ELEMENTS", 64)
    results = []
    for device in ("cpu", NAME):
        task = open_task(RUN)
        learner = Learner(RUN, task, task.batches(0, salt=b""), seed=1, device=device)
        outer = Replica(learner, RUN.table).outer
        assert len(outer.fragments.spans(0)) > 4
        learner.flat.detach().mul_(0.5)
        card.reset()
        gradient = outer.outer_gradient(learner.flat, 0)
        outer.mix_into(learner.flat, 0, kept=0.0, since=3 * gradient)
        assert card.waits == 0
        results.append((gradient, learner.flat.cpu()))
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_a_second_gpu_trains_and_does_not_mix_with_the_first(card):
    card.count = 2
    assert find_devices("all") == [NAME, "card:1"]
    with pytest.raises(RuntimeError, match="device"):
        torch.ones(2, device=NAME) + torch.ones(2, device="card:1")
    task = open_task(RUN)

    def trained(device):
        learner = Learner(RUN, task, task.batches(0, salt=b""), seed=1, device=device)
        learner.train_batch()
        assert str(learner.flat.device) == device
        return learner.evaluate().loss

    with torch.autograd.set_multithreading_enabled(True):
        assert trained(find_device("cuda:1")) == pytest.approx(trained("cpu"), rel=1e-4)


def test_the_gpus_of_a_machine_are_listed_by_index(card, capsys):
    card.count = 2
    gpu_memory._main("all")
    assert list(gpu_memory._parsed(capsys.readouterr().out)) == ["cuda:0", "cuda:1"]


@pytest.mark.parametrize("wanted", ["auto", "cuda"])
def test_a_gpu_that_is_too_full_for_its_test_still_has_a_size(card, capsys, wanted):
    card.capacity = 1
    gpu_memory._main(wanted)
    assert gpu_memory._parsed(capsys.readouterr().out) == {
        "cuda:0": gpu_memory.Reading(0, 1, product="simulated")
    }
