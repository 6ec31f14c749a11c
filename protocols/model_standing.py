"""What is known about a stored model: whether it still counts, and which of its steps are checked."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from murmura.protocols.shown import listed

Steps: TypeAlias = tuple[int, int]
"""The first and the last of consecutive steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelStanding:
    undone: Literal["faulty", "superseded"] | None = None
    """It has a suspended host's work, or the run has gone back for another reason."""
    is_settled: bool = True
    """No audit can undo it any more. A settled model of the last step is final."""
    unchecked: tuple[Steps, ...] | None = None
    """The steps for which there is no evidence of an audit. None in a run without audits."""

    @property
    def warnings(self) -> list[str]:
        """What an export of this model says."""
        if self.undone == "faulty":
            return ["this step has a faulty host's work, so the model may be damaged"]
        if self.undone == "superseded":
            return ["the run has since gone back to an earlier step, and discarded this one"]
        return [unchecked_notice(self.unchecked)] if self.unchecked else []


Judge: TypeAlias = Callable[[int, int], ModelStanding]
"""Returns the standing of the model after a term and a step."""


def without_evidence(term: int, step: int) -> ModelStanding:
    """The `Judge` of modes that never undo a stored step."""
    return ModelStanding()


def unchecked_notice(unchecked: Sequence[Steps]) -> str:
    spans = [
        f"{first:,} to {last:,}" if first < last else f"{first:,}" for first, last in unchecked
    ]
    noun = "step" if unchecked[0][0] == unchecked[-1][1] else "steps"
    return (
        f"a host of {noun} {listed(spans)} has passed no audit since, so a fault there would have"
        " gone unnoticed"
    )
