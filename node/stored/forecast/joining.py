"""What one more machine does to a run that has begun, if all are alike. Pure arithmetic."""

from __future__ import annotations

from dataclasses import dataclass

from murmura.node.modes import info_of
from murmura.protocols.member.roles import saved_share, seconds_with_joiner
from murmura.protocols.run import RunSpec
from murmura.swarm.mode import Progress
from murmura.swarm.runtime.planning.estimates import ASSUMED_UPLOAD_BYTES_S, MemberSpeed


@dataclass(frozen=True, slots=True)
class RunState:
    """What the members have reported."""

    step: int = 0
    trainers: int = 1


@dataclass(frozen=True, slots=True)
class Prospect:
    seconds_left: float
    """Of the run's steps, without that machine."""
    saves: float
    """The share of that time; 0 if the run would not end sooner."""
    is_spare: bool
    is_too_late: bool
    """It would help, but cannot be ready in time."""


def prospect(run: RunSpec, speed: MemberSpeed, state: RunState) -> Prospect:
    """The run's mode must have an estimator, and the run enough members to train."""
    info = info_of(run.mode)
    assert info.estimate is not None
    members = max(state.trainers, info.nodes_to_start(run))
    steps = max(1, run.training.steps - run.first_step)
    left = min(1.0, max(0, run.training.steps - state.step) / steps)
    present = info.estimate(run, members, speed)
    grown = info.estimate(run, members + 1, speed)
    present_s = left * present.seconds
    grown_s = seconds_with_joiner(present_s, left * grown.seconds, present.join_seconds or 0.0)
    saves = saved_share(present_s, grown_s)
    return Prospect(
        seconds_left=present_s,
        saves=saves,
        is_spare=not saves and grown.active_nodes is not None,
        is_too_late=not saves and bool(saved_share(present.seconds, grown.seconds)),
    )


def another_machine_saves(run: RunSpec, progress: Progress) -> float | None:
    """Forecast that from this node's speed and a home's link. None if it cannot be told."""
    info = info_of(run.mode)
    rate = progress.samples_per_second
    is_forecast = info.estimate and run.model.transformer and info.shares_work(run)
    if not (rate and is_forecast) or info.stages(run) or progress.finished:
        return None
    speed = MemberSpeed(1 / rate, 0.0, ASSUMED_UPLOAD_BYTES_S, (rate,))
    return round(prospect(run, speed, RunState(progress.step or 0, progress.peers)).saves, 2)
