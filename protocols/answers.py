"""How many of a run's questions its final model answers correctly."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from murmura.protocols.schema import Natural, decode


@dataclass(frozen=True, slots=True)
class Score:
    """The result on a sample of `asked` out of `rows` rows."""

    asked: Natural
    right: Natural
    rows: Natural
    undecided: Natural = 0
    """Answers that the rules can call neither right nor wrong, such as paraphrases."""


@dataclass(frozen=True, slots=True)
class Answers:
    """The scores of the model after `step` steps. A score is None if no such row was asked."""

    step: Natural
    taught: Score | None = None
    held_out: Score | None = None

    @staticmethod
    def from_plain(plain: Mapping[str, Any]) -> Answers:
        """Read the form that `murmura status --json` has. Raises SchemaError."""
        return decode(Answers, dict(plain))


def answers_text(answers: Answers) -> str:
    """`12 of 12 taught rows right (a sample of 40); 0 of 4 held-out rows right`."""
    return "; ".join(
        f"{score.right:,} of {score.asked:,} {kind} rows right"
        + (f", {score.undecided:,} undecided" if score.undecided else "")
        + (f" (a sample of {score.rows:,})" if score.asked < score.rows else "")
        for kind, score in (("taught", answers.taught), ("held-out", answers.held_out))
        if score is not None
    )
