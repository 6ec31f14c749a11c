"""How a machine is measured for a whole model, by a clock that goes on with the samples alone."""

from __future__ import annotations

import time
from typing import Any

import pytest

from murmura.protocols.run import run_from_plain
from murmura.swarm.training.learner.task import open_task
from murmura.swarm.whole_model import measure as module
from testkit.swarm.learner.runs import PLAIN


@pytest.mark.parametrize(("seconds_of_a_sample", "most"), [(1.0, 2), (1e-3, 96)])
def test_a_large_batch_is_trained_whole_only_where_that_is_quick(
    monkeypatch: pytest.MonkeyPatch, seconds_of_a_sample: float, most: int
) -> None:
    run = run_from_plain(PLAIN | {"training": {"batch": 96, "steps": 10}})
    now_s, seen = 0.0, [0]

    def opened(*args: Any, **named: Any) -> Any:
        task = open_task(*args, **named)
        whole = task.loss

        def loss(model: Any, batch: Any) -> Any:
            nonlocal now_s
            now_s += len(batch.x) * seconds_of_a_sample
            seen.append(len(batch.x))
            return whole(model, batch)

        task.loss = loss  # type: ignore[method-assign]
        return task

    monkeypatch.setattr(module, "open_task", opened)
    monkeypatch.setattr(time, "perf_counter", lambda: now_s)
    (found,) = module.measure(run, "", 8.0)
    assert max(seen) == most
    assert found.value == pytest.approx(1 / seconds_of_a_sample)
