"""Lets the furthest sound state overrule the head count of `verdicts`.

A state is clearly further than another if it leads by more than a round.

| Poll | What this peer does |
|---|---|
| Most have a state that is not clearly behind ours | Follows them first, as without these rules |
| A member of our lineage has a clearly further state | Adopts it if its loss is clearly lower |
| Only a non-member has one, or it has failed the test | Trains on without waiting for that peer |
| Most have a state that is clearly behind ours | Keeps its own, and lets them know |
| They have tested ours, and refuse it | Adopts theirs, unless ours passes the same test here |

A failed test is repeated at doubling intervals, because it costs a download.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from typing import Final

from murmura.protocols.collective.messages import FragmentStatus, Stance
from murmura.protocols.collective.verdicts import Verdict
from murmura.protocols.ids import PeerID

RETEST_S: Final = 60.0
_CLAIMANTS_MAX: Final = 4


@dataclass(frozen=True, slots=True)
class _Failure:
    """A state of this peer was not adopted."""

    retry_at_s: float
    pause_s: float
    was_tested: bool


class Rivals:
    """The members whose state is clearly ahead of ours, or clearly behind.

    Args:
      lead: the steps of a round.
      steps: the run's length. Versions past it are retries of the final round, and no more work.
      is_member: tells whether a peer has been in a round of our lineage.
    """

    def __init__(self, *, lead: int, steps: int, is_member: Callable[[PeerID], bool]) -> None:
        self._lead = lead
        self._steps = steps
        self._is_member = is_member
        self._failures: dict[PeerID, _Failure] = {}
        self._stances: dict[PeerID, Stance] = {}
        self.claimants: set[PeerID] = set()
        """Members that say they are further. The next poll includes them, without a vote."""
        self.apart: dict[PeerID, int] = {}
        """Peers that neither follow our lineage nor are followed, with their versions."""

    def is_further(self, version: int, other: int) -> bool:
        return min(version, self._steps) > other + self._lead

    def stance_on(self, peer: PeerID) -> Stance:
        """Return what a peer with a clearly further state may expect of us."""
        if peer in self._failures and self._failures[peer].was_tested:
            return "refused"
        return "open" if self._is_member(peer) else "unknown"

    def claimed(self, now_s: float, peer: PeerID) -> bool:
        """Record that a peer says it is further, and return whether that is worth a poll."""
        if not self._may_test(now_s, peer) or len(self.claimants) >= _CLAIMANTS_MAX:
            return False
        self.claimants.add(peer)
        return True

    def polling(self, contacts: Collection[PeerID]) -> None:
        """A poll starts. Peers that have left the run are forgotten."""
        self.apart = {peer: version for peer, version in self.apart.items() if peer in contacts}
        self.claimants.clear()
        self._stances.clear()

    def answered(self, peer: PeerID, stance: Stance) -> None:
        self._stances[peer] = stance

    def failed(self, now_s: float, peers: Collection[PeerID], *, was_tested: bool) -> None:
        """Record that a contested state of these peers was refused, or could not be fetched."""
        for peer in peers:
            pause_s = 2 * self._failures[peer].pause_s if peer in self._failures else RETEST_S
            self._failures[peer] = _Failure(now_s + pause_s, pause_s, was_tested)

    def rejoined(self, peer: PeerID) -> None:
        """The peer has a state of our lineage. Its pause stays, or rejoining would reset it."""
        self.apart.pop(peer, None)
        if peer in self._failures:
            self._failures[peer] = replace(self._failures[peer], was_tested=False)

    def adopted(self) -> None:
        self.apart.clear()

    def overrule(
        self,
        now_s: float,
        verdict: Verdict | None,
        mine: FragmentStatus,
        found: Mapping[PeerID, FragmentStatus],
    ) -> Verdict | None:
        """Return the state to adopt for one fragment, given the result of the head count."""
        for peer in found:
            self.apart.pop(peer, None)
        if verdict is not None:
            version = found[verdict.donors[0]].version
            if not self.is_further(mine.version, version):
                return verdict
            stances = {peer: self._stances.get(peer, "open") for peer in verdict.donors}
            self.apart |= {peer: version for peer in stances if stances[peer] != "open"}
            is_refused = 2 * list(stances.values()).count("refused") > len(stances)
            if is_refused and not any(self._is_paused(now_s, peer) for peer in stances):
                return replace(verdict, contest="behind")
        further = {p: s for p, s in found.items() if self.is_further(s.version, mine.version)}
        self.apart |= {p: s.version for p, s in further.items() if self.stance_on(p) != "open"}
        donors = [peer for peer in further if self._may_test(now_s, peer)]
        if not donors:
            return None
        lineage_hash = max((further[peer].version, further[peer].lines[0]) for peer in donors)[1]
        return Verdict(
            lineage_hash, tuple(p for p in donors if further[p].lines[0] == lineage_hash), "further"
        )

    def _may_test(self, now_s: float, peer: PeerID) -> bool:
        return self._is_member(peer) and not self._is_paused(now_s, peer)

    def _is_paused(self, now_s: float, peer: PeerID) -> bool:
        return peer in self._failures and now_s < self._failures[peer].retry_at_s
