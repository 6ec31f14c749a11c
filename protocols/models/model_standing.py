"""What is known about a stored model: whether it still counts, and which of its steps are checked."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Annotated, Final, Literal, TypeAlias

from murmura.protocols.schema import Size
from murmura.protocols.shown import listed

Steps: TypeAlias = Annotated[tuple[int, ...], Size(2, 2)]
"""The first and the last of consecutive steps."""
ENDED_IN_DISPUTE: Final = (
    "a host was accused of wrong results when the run ended, so this model may be damaged;"
    " test it with `murmura eval MODEL DATA`"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelStanding:
    undone: Literal["faulty", "superseded"] | None = None
    """It has a suspended host's work, or the run has gone back for another reason."""
    is_settled: bool = True
    """No audit can undo it any more."""
    is_final: bool = False
    unchecked: tuple[Steps, ...] | None = None
    """The steps for which there is no evidence of an audit. None in a run without audits."""
    disputed_after: int | None = None
    """Its last step without the work of a host that is accused, but not proven faulty."""

    @property
    def name(self) -> Literal["unchecked", "checked", "undone", "final"]:
        if self.undone:
            return "undone"
        if self.is_final:
            return "final"
        return "checked" if self.unchecked == () and self.disputed_after is None else "unchecked"

    @property
    def warnings(self) -> list[str]:
        """What an export of this model says."""
        if self.undone == "faulty":
            return ["this step has a faulty host's work, so the model may be damaged"]
        if self.undone == "superseded":
            return ["the run has since gone back to an earlier step, and discarded this one"]
        unchecked = [unchecked_notice(self.unchecked)] if self.unchecked else []
        if self.disputed_after is None:
            return unchecked
        if self.is_settled:
            return [*unchecked, ENDED_IN_DISPUTE]
        dispute = (
            f"a host is accused of wrong results after step {self.disputed_after:,}, so this model"
            " may be damaged; `murmura status` names it while the node runs"
        )
        return [*unchecked, dispute]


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
