"""The baselines: one model on all data, one on each shard, and the swarm without correction."""

from __future__ import annotations

import dataclasses
import statistics
from pathlib import Path
from typing import Any, Final, cast

import torch

from murmura.node.commands.demo.baseline import exported_module, trained_alone, with_training
from murmura.node.commands.demo.comparison_process import tell_doing
from murmura.node.commands.demo.scenarios.gossip.plan import PEERS, TARGET
from murmura.node.commands.demo.scenarios.gossip.simulated import Events, SimulatedSwarm
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.training.learner.task import ClassificationTask, ShuffledBatches, open_task

REFERENCE_RUNS: Final = 5
"""The order of the samples alone moves one run's accuracy by a point."""
PLAIN_STEPS: Final = 3.5
"""The plain run's schedule, as a multiple of ours, so that its rate is still high when it learns."""
PLAIN_CAP: Final = 1.25
"""Where the plain run stops, as a multiple of our steps. A missed target counts as that step."""
PLAIN: Final = {"correct": False, "clip": False, "variance_factor": 0.0, "own_share": 0.5}
"""Plain gossip averaging, the paper's baseline: no correction, refusals or clipping."""


def compare(run: RunSpec, models: list[Path], *, kill_at: int, join_at: int) -> dict[str, Any]:
    torch.set_num_threads(1)
    task = cast("ClassificationTask", open_task(run))
    tell_doing("testing the models of the swarm")
    found = [task.evaluate(exported_module(run, task, model)).accuracy or 0.0 for model in models]
    tell_doing("training on all data in one process")
    reference = [_train(run, task, part=None, salt=bytes([n])) for n in range(REFERENCE_RUNS)]
    tell_doing("training on each partition alone")
    alone = [_train(run, task, part=part, salt=b"alone") for part in range(task.partitions)]
    tell_doing("the same swarm without the correction, in virtual time")
    plain_at, plain_final = _plain(run, task, Events(kill_at=kill_at, join_at=join_at))
    return {
        "accuracies": found,
        "accuracy_reference": statistics.fmean(reference),
        "accuracy_alone_mean": statistics.fmean(alone),
        "plain_exchanges": plain_at,
        "plain_exchanges_cap": PLAIN_CAP * run.training.steps,
        "plain_accuracy": plain_final,
    }


def _train(run: RunSpec, task: ClassificationTask, *, part: int | None, salt: bytes) -> float:
    """Train one model on a shard or on all data, for as many batches as a peer."""
    if part is None:
        samples = task.split.train
        size = run.training.batch
        batches: Any = ShuffledBatches(samples, size, seed=f"{run.seed}:{salt.hex()}")
    else:
        batches = task.batches(part, salt=salt)
    return trained_alone(run, task, batches).evaluate().accuracy or 0.0


def _plain(run: RunSpec, task: ClassificationTask, events: Events) -> tuple[float | None, float]:
    """Return plain gossip's exchanges to the target, given the demo's events, and its accuracy."""
    longer = with_training(run, steps=int(PLAIN_STEPS * run.training.steps))
    spec = dataclasses.replace(run.settings(GossipSpec), neighbours_to_start=0, **PLAIN)  # type: ignore[arg-type]
    swarm = SimulatedSwarm(longer, task, spec, peers=PEERS, seed=run.seed)
    course = swarm.play(events, steps_max=PLAIN_CAP * run.training.steps)
    return course.first_at(TARGET), course.accuracy[-1]
