"""A run's validation losses: which model is the best, and whether training overfits."""

from __future__ import annotations

import itertools
import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, reduce
from typing import Annotated, Final

from murmura.protocols.schema import Natural, Size

ENTRIES_MAX: Final = 1024
_MISSED_MAX: Final = 64
_PATIENCE: Final = 3
"""Consecutive evaluations that must be worse than the best one."""
_RELATIVE_RISE_MIN: Final = 0.02
_ABSOLUTE_RISE_MIN: Final = 0.01
_NOISE_FACTOR: Final = 3.0
"""About five standard deviations of independent noise: the best loss is itself an outlier."""
_NOISE_WINDOW: Final = 64
_JUMP_FACTOR: Final = 1.5
_JUMP_MIN: Final = 0.5


@dataclass(frozen=True, slots=True)
class Validation:
    """The validation loss of the model after `step` steps."""

    step: Natural
    loss: float


@dataclass(frozen=True, slots=True)
class Missed:
    """Steps that a node has skipped by adopting a member's state."""

    after: Natural
    until: Natural


@dataclass(frozen=True)
class ValidationHistory:
    """The evaluations that one node knows of, oldest first."""

    entries: Annotated[tuple[Validation, ...], Size(0, ENTRIES_MAX)] = ()
    diverged_at: Natural | None = None
    """The step at which training diverged, unless it has recovered since."""
    missed: Annotated[tuple[Missed, ...], Size(0, _MISSED_MAX)] = ()

    def with_entry(self, entry: Validation) -> ValidationHistory:
        """Add a new, finite result. A full history keeps the first, the best and the newest."""
        if not math.isfinite(entry.loss) or entry in self.entries:
            return self
        entries = [*self.entries, entry]
        if len(entries) > ENTRIES_MAX:
            del entries[2 if entries[1] == self.best else 1]
        return replace(self, entries=tuple(entries))

    def with_missed(self, after: int, until: int) -> ValidationHistory:
        """Add skipped steps. A full list keeps its oldest spans, of which the first is a late join."""
        spans = list(self.missed)
        if spans and after <= spans[-1].until:
            last = spans.pop()
            after, until = min(after, last.after), max(until, last.until)
        return replace(self, missed=(*spans[: _MISSED_MAX - 1], Missed(after, until)))

    def has_missed(self, step: int) -> bool:
        """Tell whether only other members may have evaluated this step."""
        is_skipped = any(span.after < step <= span.until for span in self.missed)
        return is_skipped and self.loss_at(step) is None

    def completed(self, best: Validation, curve: Iterable[Validation]) -> ValidationHistory:
        """Add a missed checkpoint, and the higher losses of a member's curve at other missed steps."""
        missed = {e.step: e for e in curve if e.loss > best.loss and self.has_missed(e.step)}
        entries = (*self.entries, *(missed | {best.step: best}).values())
        in_order = sorted(entries, key=lambda entry: entry.step)
        return reduce(ValidationHistory.with_entry, in_order, replace(self, entries=()))

    def until(self, step: int) -> ValidationHistory:
        """Drop the results after `step`."""
        entries = tuple(entry for entry in self.entries if entry.step <= step)
        return self if len(entries) == len(self.entries) else replace(self, entries=entries)

    def latest_at(self, step: int) -> Validation | None:
        """Return the newest result at or before `step`."""
        return next((entry for entry in reversed(self.entries) if entry.step <= step), None)

    def loss_at(self, step: int) -> float | None:
        """Return the loss of exactly this step, if it was evaluated."""
        latest = self.latest_at(step)
        return latest.loss if latest and latest.step == step else None

    def initial_loss(self, first_step: int) -> float | None:
        """Return the loss before training, if this node has seen it."""
        return self.entries[0].loss if self.entries and self.entries[0].step == first_step else None

    @cached_property
    def best(self) -> Validation | None:
        return min(self.entries, key=lambda entry: entry.loss, default=None)

    @cached_property
    def jump(self) -> tuple[Validation, Validation] | None:
        """The evaluations before and after a sudden rise, unless the loss has come back since."""
        for before, after in itertools.pairwise(self.entries):
            if min(after.loss, self.entries[-1].loss) > _JUMP_FACTOR * before.loss + _JUMP_MIN:
                return before, after
        return None

    def jump_problem(self, *, has_owner: bool) -> str:
        """Return the message for the operator after a jump, or an empty string."""
        if self.jump is None:
            return ""
        before, after = self.jump
        rewind = "the owner can go back with `murmura amend --rewind best`, and " * has_owner
        return (
            f"validation loss jumped from {before.loss:.4g} at step {before.step:,} to {after.loss:.4g} at"
            f" step {after.step:,}, from a faulty peer or a high learning rate; {rewind}"
            "`murmura export --best PATH` writes the best model"
        )

    @cached_property
    def warnings(self) -> tuple[str, ...]:
        """The message if the curve shows overfitting. `run.overfitting` weighs further evidence."""
        if self.best is None or not is_overfitting([entry.loss for entry in self.entries]):
            return ()
        best = self.best
        last = self.entries[-1]
        finding = "the model is overfitting" if best.step else "training has made the model worse"
        return (
            f"{finding}: validation loss rose from {best.loss:.4g} at step {best.step:,} to"
            f" {last.loss:.4g} at step {last.step:,}; `murmura export --best PATH` writes the"
            f" {'best' if best.step else 'untrained'} model",
        )

    @property
    def has_risen(self) -> bool:
        """Whether the newest loss exceeds the lowest by enough to matter, which may still be noise."""
        best = self.best
        return best is not None and self.entries[-1].loss - best.loss > _clear_rise(best.loss)


def _clear_rise(best: float) -> float:
    return max(_RELATIVE_RISE_MIN * best, _ABSOLUTE_RISE_MIN)


def is_overfitting(losses: Sequence[float]) -> bool:
    """Tell whether the loss has stayed above its minimum by more than noise explains."""
    if len(losses) <= _PATIENCE:
        return False
    best = min(losses)
    rises = [loss - best for loss in losses[-_PATIENCE:]]
    if min(rises) <= _clear_rise(best):
        return False
    # The steep fall from the untrained model is not noise.
    return statistics.median(rises) > _NOISE_FACTOR * _noise(losses[1:][-_NOISE_WINDOW:])


def _noise(losses: Sequence[float]) -> float:
    """Return the median absolute second difference, to which a steady trend adds nothing."""
    triples = zip(losses, losses[1:], losses[2:], strict=False)
    return statistics.median(abs(a - 2 * b + c) for a, b, c in triples)


def best_model_warnings(step: int, first_step: int) -> list[str]:
    """Return what to tell the user who exports the model of `step` as the best one."""
    if step not in (0, first_step):
        return []
    model = "initial" if step else "untrained"
    return [f"the best model is the {model} one of step {step:,}: this node saw no lower loss"]
