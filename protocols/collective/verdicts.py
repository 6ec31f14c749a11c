"""Chooses the outer state to adopt, by comparing the members' lineage hashes with our own.

A peer that missed a round finds the others ahead on its own lineage, and follows them. After a
partition the lineages differ, and the smaller side adopts the larger one's state. A single
Byzantine member cannot outvote several that agree with us. `rivals` may overrule this head count.
"""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType

from murmura.protocols.collective.events import Contest
from murmura.protocols.collective.messages import FragmentStatus, PeerStatus
from murmura.protocols.ids import PeerID


@dataclass(frozen=True, slots=True)
class Verdict:
    """The outer state to adopt for one fragment, and the members that have it."""

    lineage_hash: bytes
    donors: tuple[PeerID, ...]
    contest: Contest = ""


def judge(
    own: PeerID,
    mine: FragmentStatus,
    found: Mapping[PeerID, FragmentStatus],
    *,
    counts: bool,
    alongside: int = 0,
    finished_first: Mapping[PeerID, bool] = MappingProxyType({}),
) -> Verdict | None:
    """Choose the outer state to adopt for one fragment, or return None to keep ours.

    Args:
      found: each member's status.
      counts: whether our own state has a vote. That of a peer that has just joined does not.
      alongside: further members that are within a round of us, and so vote for our state.
      finished_first: whether each member with another final model had it before we had ours.
    """
    lineage_hash = mine.lines[0]
    same = [peer for peer, status in found.items() if status.lines[0] == lineage_hash]
    ahead = {p: s for p, s in found.items() if lineage_hash in s.lines[1:]}
    others = {p: s for p, s in found.items() if s.lines[0] != lineage_hash and p not in ahead}
    votes = len(same) + int(counts) + alongside
    if ahead and len(ahead) >= votes:
        return _most_common(ahead)
    if not others:
        return None
    verdict = _most_common(others)
    if verdict.lineage_hash in mine.lines:  # they are behind us, on our own lineage
        return verdict if len(verdict.donors) > votes else None
    if len(verdict.donors) != votes:
        return verdict if len(verdict.donors) > votes else None
    if votes == 1 and verdict.donors[0] in finished_first:
        return verdict if finished_first[verdict.donors[0]] else None
    # On a tie the later version wins, so a returning peer does not undo the other's progress.
    version = others[verdict.donors[0]].version
    if version != mine.version:
        return verdict if version > mine.version else None
    return verdict if min(verdict.donors) < min([*same, own]) else None


def _most_common(found: Mapping[PeerID, FragmentStatus]) -> Verdict:
    """Return the most common state, and on a tie the newest."""
    count = Counter(status.lines[0] for status in found.values())
    version = {status.lines[0]: status.version for status in found.values()}
    lineage_hash = max(
        count, key=lambda lineage_hash: (count[lineage_hash], version[lineage_hash], lineage_hash)
    )
    donors = sorted(peer for peer, status in found.items() if status.lines[0] == lineage_hash)
    return Verdict(lineage_hash, tuple(donors))


def step_of(statuses: Mapping[PeerID, PeerStatus]) -> int:
    """Return the lower median of the members' steps, so that one false claim cannot end the run."""
    steps = [status.step for status in statuses.values() if status.fragments]
    return statistics.median_low(steps) if steps else 0
