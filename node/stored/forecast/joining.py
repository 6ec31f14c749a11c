"""What one more machine does to a run that has begun, if all are alike. Pure arithmetic."""

from __future__ import annotations

from dataclasses import dataclass

from murmura.node.modes import info_of
from murmura.node.stored.forecast.hardware import Hardware
from murmura.node.stored.forecast.plan import estimate
from murmura.protocols.roles import saved_share
from murmura.protocols.run import RunSpec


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


def prospect(run: RunSpec, hardware: Hardware, state: RunState) -> Prospect:
    """The run's mode must have an estimator, and the run enough members to train."""
    members = max(state.trainers, info_of(run.mode).nodes_to_start(run))
    steps = max(1, run.training.steps - run.first_step)
    left = min(1.0, max(0, run.training.steps - state.step) / steps)
    present = estimate(run, hardware, members)
    grown = estimate(run, hardware, members + 1)
    present_s = left * present.seconds
    ready_s = min(present_s, present.join_seconds or 0.0)
    grown_s = ready_s + (present_s - ready_s) * grown.seconds / present.seconds
    saves = saved_share(present_s, grown_s)
    return Prospect(
        seconds_left=present_s,
        saves=saves,
        is_spare=not saves and grown.active_nodes is not None,
        is_too_late=not saves and bool(saved_share(present.seconds, grown.seconds)),
    )
