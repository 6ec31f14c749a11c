"""Progress within a task, and its interruption."""

from __future__ import annotations

import copy
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest
import torch
import trio
from torch import nn
from torch.utils.checkpoint import checkpoint

from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.errors import ClosedError, StepInterruptedError
from murmura.swarm.runtime.hosting.progress import Activity, advance, watch_layers
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.patience import PATIENCE_S
from testkit.swarm.learner.runs import RUN

X = torch.ones(1, 2)


def watched():
    model = nn.Sequential(nn.Linear(2, 2), nn.Tanh(), nn.Linear(2, 2), nn.Linear(2, 2))
    watch_layers(model)
    return model


def test_layers_chunks_and_imports_are_progress(monkeypatch):
    now, model = 0.0, watched()
    activity = Activity(lambda: now)
    with activity:
        for work in (advance, lambda: model(X), lambda: monkeypatch.setitem(sys.modules, "_", sys)):
            now += 100
            assert activity.stalled_seconds() == 100
            work()
            assert activity.stalled_seconds() == 0
        now += 100
        with ThreadPoolExecutor(1) as other:
            other.submit(advance)
        assert (activity.stalled_seconds(), activity.task_seconds) == (100, 400)
    assert (activity.stalled_seconds(), activity.progress) == (0, None)


def test_a_copy_reports_each_layer_once_in_each_direction():
    model, activity = copy.deepcopy(watched()), Activity(count().__next__)
    watch_layers(model)
    with activity:
        y = model(X)
        assert str(activity.progress).startswith("forward pass, layer 3 of 3 (3 computed")
        y.sum().backward()
        assert str(activity.progress).startswith("backward pass, layer 1 of 3 (6 computed")


def test_a_large_module_outside_the_layers_is_watched_too():
    model, activity = nn.Module(), Activity()
    model.layers, model.head = watched(), nn.Linear(2, 1 << 19)
    watch_layers(model)
    activity.interrupt_after_s = 0.0
    with activity, pytest.raises(StepInterruptedError):
        model.head(X)


def test_a_recomputing_backward_pass_on_another_thread_is_followed_and_interrupted():
    model, activity = watched(), Activity(count().__next__)
    weights = list(model.parameters())
    expected = torch.autograd.grad(model(X).sum(), weights)
    with activity, ThreadPoolExecutor(1) as other:
        first, second = (checkpoint(model, X, use_reentrant=False).sum() for _ in range(2))
        torch.testing.assert_close(
            other.submit(torch.autograd.grad, first, weights).result(), expected
        )
        assert activity.progress.direction == "backward"
        activity.interrupt_after_s = 0.0
        with pytest.raises(StepInterruptedError):
            other.submit(torch.autograd.grad, second, weights).result()


def test_a_step_interrupted_at_any_layer_leaves_no_trace():
    task = open_task(RUN)
    task.at_once = 4
    learner, reference = (Learner(RUN, task, task.batches(0, salt=b""), seed=1) for _ in range(2))
    reference.train_batch()
    for ticks in count():
        activity = Activity(count().__next__)
        activity.interrupt_after_s = ticks
        try:
            with activity:
                learner.train_batch()
        except StepInterruptedError:
            assert learner.trained == 0
        else:
            break
    assert ticks > 12
    torch.testing.assert_close(learner.snapshot(), reference.snapshot(), rtol=0, atol=0)


def test_after_an_interruption_the_thread_still_writes_checkpoints():
    model, began, ended = watched(), threading.Event(), []

    def endless():
        began.set()
        while True:
            model(X)

    async def train(compute):
        with pytest.raises(ClosedError):
            await compute.run_own(endless)
        ended.append(True)

    async def main():
        with trio.fail_after(PATIENCE_S):
            async with trio.open_nursery() as nursery, ComputeThread("test") as compute:
                compute.interrupt(PATIENCE_S)
                await compute.run(model, X)  # short steps finish
                nursery.start_soon(train, compute)
                await trio.to_thread.run_sync(began.wait)
                compute.interrupt()
                await compute.interrupted.wait()
                await compute.run_own(advance)
                with pytest.raises(StepInterruptedError):
                    await compute.run(model, X)
                assert not ended

    trio.run(main)
    assert ended
