"""Applies `protocols.learning.divergence` to a run and its validation history."""

from __future__ import annotations

import math

from murmura.protocols.learning.divergence import NEW_RUN, Background
from murmura.protocols.learning.loss_limits import BYTE_LOSS, Level, LossLimits
from murmura.protocols.learning.validation import ValidationHistory
from murmura.protocols.run.spec import RunSpec
from murmura.protocols.run.traits import Feature


def background_of(run: RunSpec, history: ValidationHistory) -> Background:
    return Background(
        steps=run.training.steps,
        limits=loss_limits(run, history),
        remedy=remedy(run),
        diverged_at=history.diverged_at,
    )


def loss_limits(run: RunSpec, history: ValidationHistory) -> LossLimits:
    model = run.model.transformer
    uniform = math.log(model.vocabulary) if model else None
    if (initial := history.initial_loss(0)) is None:
        return LossLimits(initial=uniform or BYTE_LOSS, is_assumed=True, uniform=uniform)
    starts_uniform = LossLimits(uniform=uniform).is_collapsed(initial)
    return LossLimits(initial=abs(initial), uniform=None if starts_uniform else uniform)


def remedy(run: RunSpec) -> str:
    """Return what the operator of a diverged run can do."""
    if not run.security.owner_key or not run.traits.has(Feature.RECOVERY):
        return f"{NEW_RUN}: edit the run file, then use `murmura run FILE --start-over`"
    command = "`murmura amend --lr RATE`"
    if run.traits.has(Feature.REWIND):
        command = f"`murmura amend --rewind {'best' if run.validates else 'STEP'} --lr RATE`"
    return f"the owner can go back and lower the learning rate with {command}"


def result_problem(run: RunSpec, history: ValidationHistory, loss: float | None) -> str:
    """Return a message if the final validation loss is ruined. No training loss shows the last step's effect."""
    if loss is None and history.entries and history.entries[-1].step == run.training.steps:
        loss = history.entries[-1].loss
    if loss is None or loss_limits(run, history).level(loss) is not Level.RUINED:
        return ""
    return f"training has diverged: the final validation loss is {loss:.4g}; {remedy(run)}"
