"""A learner with real worker processes, compared with one that computes alone."""

import itertools
import os
import signal
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.runtime.hosting.errors import DeviceError, StepInterruptedError
from murmura.swarm.runtime.hosting.progress import Activity
from murmura.swarm.training.learner.task import open_task
from murmura.swarm.training.learner.workers import group, pool, team
from murmura.swarm.training.learner.workers.opening import open_learner
from murmura.swarm.training.learner.workers.shares import Shares
from testkit.node.processes import REPOSITORY
from testkit.patience import PATIENCE_S
from testkit.swarm.learner.runs import RUN


@given(st.lists(st.integers(1, 500), max_size=40), st.integers(1, 8))
def test_every_row_has_one_device_and_the_loads_differ_by_at_most_a_row(costs, devices):
    shares = Shares(devices).divide(costs)
    assert sorted(row for share in shares for row in share) == list(range(len(costs)))
    loads = [sum(costs[row] for row in share) for share in shares]
    assert max(loads) - min(loads) <= max(costs, default=0)


def test_shares_follow_the_speeds_also_after_a_device_has_had_no_rows():
    shares = Shares(2)
    for speeds, expected in (((3, 1), [12, 4]), ((1000, 1), [16, 0]), ((1, 1), [8, 8])):
        seen = []
        for _ in range(200):
            seen.append(loads := [len(rows) for rows in shares.divide([1] * 16)])
            shares.measured(loads, [n / speed for n, speed in zip(loads, speeds, strict=True)])
        assert sorted(seen[100:])[50] == expected


@pytest.fixture
def learner_on():
    opened = []

    def open_on(devices, run=RUN, **options):
        task = open_task(run, **options)
        batches = task.batches(0, salt=b"")
        opened.append(open_learner(run, task, batches, devices, seed=1, spare_bytes=None))
        return opened[-1]

    yield open_on
    for learner in opened:
        if learner.workers:
            pids = pids_of(learner)
            learner.workers.close()
            assert not any(Path(f"/proc/{pid}").exists() for pid in pids)


def pids_of(learner):
    current = learner.workers._team
    return [worker.process.pid for worker in current._processes] if current else []


def step_alike(learner, reference):
    expected = reference.train_batch().loss
    assert learner.train_batch().loss == pytest.approx(expected, rel=1e-4)
    torch.testing.assert_close(learner.flat, reference.flat, rtol=0, atol=1e-5)


def wait_for_workers(learner):
    deadline_s = time.monotonic() + PATIENCE_S
    while not learner.workers.active:
        assert time.monotonic() < deadline_s
        learner.score(learner.flat, learner.batches(0))
        time.sleep(0.05)


@pytest.mark.process
@pytest.mark.parametrize("batch", [1, 11])
def test_three_devices_take_the_steps_of_one(learner_on, batch):
    run = replace(RUN, training=replace(RUN.training, batch=batch))
    learner, reference = learner_on("cpu,cpu,cpu", run), learner_on("cpu", run)
    for _ in range(4):
        step_alike(learner, reference)
    other, rows = reference.flat.detach() * 2, learner.batches(9)
    assert learner.score(other, rows) == pytest.approx(reference.score(other, rows), rel=1e-5)
    for each in (learner, reference):
        each.replace_parameters(other)
    step_alike(learner, reference)
    assert (learner.workers.active, learner.workers.restarts) == (("cpu", "cpu"), 0)


@pytest.mark.process
@pytest.mark.parametrize("bits", [0, 16, 4], ids=["full", "lora", "qlora"])
def test_two_devices_compute_the_gradient_and_validation_loss_of_one(learner_on, tmp_path, bits):
    from testkit.node.pretrained_runs import write_run
    from testkit.swarm.huggingface.folders import make_folder

    make_folder(tmp_path / "model", hidden_size=64)
    run = read_run_file(write_run(tmp_path, "collective", rank=4 if bits else 0))
    run = replace(run, model=replace(run.model, base_bits=bits)) if bits else run
    learner, reference = (learner_on(names, run, kept_in=tmp_path) for names in ("cpu,cpu", "cpu"))
    reference.train_batch()
    moved = reference.flat.detach().clone()
    assert learner.evaluate_on(moved).loss == pytest.approx(reference.evaluate().loss, rel=1e-5)
    learner.replace_parameters(moved)
    ours, theirs = (each._differentiate(each.batches(1)) for each in (learner, reference))
    torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-6)
    assert (learner.workers.active, learner.workers.restarts) == (("cpu",), 0)


@pytest.mark.process
@pytest.mark.guard
def test_a_worker_that_dies_at_any_point_costs_no_step_and_is_given_up_in_the_end(
    learner_on, monkeypatch
):
    learner, reference = learner_on("cpu,cpu"), learner_on("cpu")
    for failures, point in enumerate(("assign", "answers", "add_gradients"), 1):
        wait_for_workers(learner)
        step_alike(learner, reference)
        current, (pid,) = learner.workers._team, pids_of(learner)

        def dying(*arguments, pid=pid, call=getattr(current, point)):  # noqa: B008
            os.kill(pid, signal.SIGKILL)
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            return call(*arguments)

        monkeypatch.setattr(current, point, dying)
        step_alike(learner, reference)
        assert learner.workers.active == ()
        assert bool(pids_of(learner)) == (failures < pool.FAILURES_MAX)
    (warning,) = learner.workers.warnings
    assert "signal 9" in warning
    assert learner.workers.restarts == pool.FAILURES_MAX - 1
    step_alike(learner, reference)


@pytest.mark.process
def test_a_dead_worker_is_noticed_before_the_learner_has_computed_its_share(
    learner_on, monkeypatch
):
    learner, waits = learner_on("cpu,cpu"), []
    current, (pid,) = learner.workers._team, pids_of(learner)

    def assign_and_die(*arguments, assign=current.assign):
        assign(*arguments)
        os.kill(pid, signal.SIGKILL)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)

    def answers(call=current.answers):
        waits.append(True)
        return call()

    monkeypatch.setattr(current, "assign", assign_and_die)
    monkeypatch.setattr(current, "answers", answers)
    with Activity():
        learner.train_batch()
    assert (learner.workers.active, waits) == ((), [])


@pytest.mark.process
def test_a_new_worker_is_connected_during_the_step_that_the_learner_takes_alone(
    learner_on, monkeypatch
):
    learner, reference = learner_on("cpu,cpu"), learner_on("cpu")
    learner.workers.close()

    def once_ready(*arguments, compute=learner.passes.compute, **options):
        assert learner.workers.active == ()
        learner.workers._team.answers()
        return compute(*arguments, **options)

    with Activity(), monkeypatch.context() as patch:
        patch.setattr(learner.passes, "compute", once_ready)
        step_alike(learner, reference)
    assert learner.workers.active == ("cpu",)
    step_alike(learner, reference)
    assert learner.workers.restarts == 0


@pytest.mark.process
def test_a_frozen_worker_is_replaced(learner_on, monkeypatch):
    learner, reference = learner_on("cpu,cpu"), learner_on("cpu")
    os.kill(*pids_of(learner), signal.SIGSTOP)
    with monkeypatch.context() as patch:
        patch.setattr(team, "STALLED_S", 0.5)
        step_alike(learner, reference)
    wait_for_workers(learner)
    step_alike(learner, reference)
    assert learner.workers.restarts == 1


@pytest.mark.process
def test_the_learner_recovers_from_a_lack_of_memory_and_from_an_interruption(learner_on):
    learner, reference = learner_on("cpu,cpu"), learner_on("cpu")
    loss = learner.passes._loss

    def small(module, batch):
        if len(batch.x) > 2:
            raise torch.OutOfMemoryError("out of memory")
        return loss(module, batch)

    def interrupted(module, batch):
        raise StepInterruptedError

    learner.passes._loss = interrupted
    with pytest.raises(StepInterruptedError):
        learner.train_batch()
    assert pids_of(learner) == []
    learner.passes._loss = small
    wait_for_workers(learner)
    step_alike(learner, reference)
    assert (learner.workers.active, learner.workers.restarts) == (("cpu",), 0)


@pytest.mark.process
def test_a_listed_device_must_work_but_all_leaves_it_out(learner_on, monkeypatch):
    monkeypatch.setattr(
        "murmura.swarm.training.learner.workers.opening.find_devices", lambda _: ["cpu", "cuda:999"]
    )
    monkeypatch.setattr("murmura.swarm.training.learner.workers.opening.describe_device", str)
    with pytest.raises(DeviceError, match="worker on cuda:999 failed: torch finds"):
        learner_on("cuda:0,cuda:999")
    learner = learner_on("all")
    assert "not using cuda:999" in learner.workers.warnings[0]
    assert learner.train_batch().finite


def test_a_worker_that_exits_at_once_is_reported(learner_on, monkeypatch):
    monkeypatch.setattr(team, "COMMAND", (sys.executable, "-S", "-c", "raise SystemExit(3)"))
    with pytest.raises(DeviceError, match="exited with status 3"):
        learner_on("cpu,cpu")


@pytest.mark.process
def test_a_worker_on_a_small_gpu_computes_its_share_in_parts(learner_on, monkeypatch, capfd):
    code = (
        "import runpy, torch, tests.devices.card, murmura.swarm.training.learner.task as task\n"
        "tests.devices.card.state.count = 2\n"
        "def loss(module, batch, whole=task.classification_loss):\n"
        "    assert str(batch.x.device) == 'card:1'\n"
        "    if len(batch.x) > 2: raise torch.OutOfMemoryError\n"
        "    return whole(module, batch)\n"
        "task.classification_loss = loss\n"
        f"runpy.run_module({team.COMMAND[-1]!r}, run_name='__main__')"
    )
    reference = learner_on("cpu")
    monkeypatch.chdir(REPOSITORY)
    monkeypatch.setattr(team, "COMMAND", (sys.executable, "-c", code))
    monkeypatch.setattr(
        "murmura.swarm.training.learner.workers.opening.find_devices", lambda _: ["cpu", "cuda:1"]
    )
    monkeypatch.setattr("murmura.swarm.training.learner.workers.opening.describe_device", str)
    learner = learner_on("all")
    for _ in range(2):
        step_alike(learner, reference)
    assert (learner.workers.active, learner.workers.restarts) == (("cuda:1",), 0)
    assert "out of memory" in capfd.readouterr().err


@pytest.mark.process
@pytest.mark.parametrize(("hangs", "at_call"), [(True, 0), (False, 0), (True, 2)])
def test_gloo_replaces_nccl_that_hangs_or_fails(learner_on, monkeypatch, hangs, at_call):
    aborted, calls, stalled_s = threading.Event(), itertools.count(), team.STALLED_S

    class Nccl:
        def __init__(self, *arguments):
            self._gloo = torch.distributed.ProcessGroupGloo(*arguments)
            self.reduce = self._gloo.reduce

        def broadcast(self, *arguments):
            if next(calls) < at_call:
                return self._gloo.broadcast(*arguments)
            if hangs:
                monkeypatch.setattr(team, "STALLED_S", 0.0)
                aborted.wait(PATIENCE_S)
            raise RuntimeError("NCCL error: unhandled system error")

        def abort(self):
            monkeypatch.setattr(team, "STALLED_S", stalled_s)
            aborted.set()

    monkeypatch.setattr(group, "has_nccl", lambda device: True)
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", Nccl, raising=False)
    monkeypatch.setattr(pool, "FAILURES_MAX", 1)
    learner, reference = learner_on("cpu,cpu"), learner_on("cpu")
    for _ in range(3):
        step_alike(learner, reference)
        wait_for_workers(learner)
    assert aborted.is_set()
    (warning,) = learner.warnings
    assert "NCCL_P2P_DISABLE" in warning


@pytest.mark.process
def test_a_dropped_device_is_tried_again(learner_on, monkeypatch):
    monkeypatch.setattr(pool, "FAILURES_MAX", 1)
    monkeypatch.setattr(pool, "RETRY_S", 0.0)
    learner, reference = learner_on("cpu,cpu"), learner_on("cpu")
    os.kill(*pids_of(learner), signal.SIGKILL)
    step_alike(learner, reference)
    assert "not using cpu" in learner.warnings[0]
    wait_for_workers(learner)
    step_alike(learner, reference)
    assert learner.warnings == ()
