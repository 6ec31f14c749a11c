"""Decides whether a member lacks the run's best checkpoint, because it has missed that step.

Spares, late joiners and members that were away skip evaluations. At the end, they ask those who
trained the last round for their validation losses. A low loss alone proves nothing, since any member
could train on the validation data. So most of the members who saw the step must call it their best.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from murmura.protocols.ids import PeerID
from murmura.protocols.learning.validation import Validation, ValidationHistory


@dataclass(frozen=True, slots=True)
class MissedBest:
    validation: Validation
    """As the first holder reports it."""
    holders: tuple[PeerID, ...]


def missed_best(
    own: ValidationHistory, reports: Mapping[PeerID, ValidationHistory]
) -> MissedBest | None:
    """Return the checkpoint that the members agree on, if we have missed it."""
    holders: dict[int, list[PeerID]] = {}
    for peer, report in sorted(reports.items()):
        if report.best and own.has_missed(report.best.step):
            holders.setdefault(report.best.step, []).append(peer)
    for step, peers in sorted(holders.items()):
        witnesses = sum(not report.has_missed(step) for report in reports.values())
        best = reports[peers[0]].best
        if best and 2 * len(peers) > witnesses:
            return MissedBest(best, tuple(peers))
    return None
