"""Decides whether a run's result may be a checkpoint that this member has not seen.

Spares, late joiners and members that were away skip evaluations. At the end, they ask those who
trained for their validation losses. A low loss alone proves nothing, since any member could train on
the validation data. So most of the members who saw the step must call it their best.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from murmura.protocols.ids import PeerID
from murmura.protocols.learning.validation import Validation, ValidationHistory
from murmura.protocols.run.overfitting import Overfitting
from murmura.protocols.run.spec import RunSpec


@dataclass(frozen=True, slots=True)
class MissedBest:
    validation: Validation
    curve: tuple[Validation, ...]
    """All losses of the member who reported it."""
    holders: tuple[PeerID, ...]


def missed_best(
    run: RunSpec, own: ValidationHistory, reports: Mapping[PeerID, ValidationHistory]
) -> MissedBest | None:
    """Return the members' best checkpoint, if we have missed it and it rivals the final model."""
    claims: dict[int, dict[PeerID, Validation]] = {}
    for peer, report in sorted(reports.items()):
        if (best := report.best) and own.has_missed(best.step):
            claims.setdefault(best.step, {})[peer] = best
    for step, claimed in sorted(claims.items()):
        witnesses = sum(not report.has_missed(step) for report in reports.values())
        median = sorted(claimed, key=lambda peer: claimed[peer].loss)[len(claimed) // 2]
        best, curve = claimed[median], reports[median].entries
        is_agreed = 2 * len(claimed) > witnesses
        if is_agreed and Overfitting(run, own.completed(best, curve)).rival == best:
            return MissedBest(best, curve, tuple(claimed))
    return None
