"""Decides what a restarted node does with the expert snapshots on its disk.

- It reclaims the experts that it last hosted, from the newest copy of its own state on any
  keeper, unless another node has continued training them. Reinitializing does not count as continuing.
- If the versions differ by more than `LEAD_MIN`, the higher one wins, because the new host may have
  resumed from a stale snapshot. A host that does not respond is asked again.
- A stale copy may be handed over before its host learns of the return, and so get the higher generation.
  For a minute after reclaiming an expert, versions are therefore compared again if it is superseded.
- A running host that is superseded, as after a partition, compares likewise, at most once a minute.
- Other experts not seen alive are left to their hosts for a minute: all nodes may restart, in any order.
- The DHT may still list hosts that went down with it, so a generation it already knew proves no liveness.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.events import OffersFound
from murmura.protocols.moe.evidence import Memory
from murmura.protocols.moe.generation import changes, plausible
from murmura.protocols.moe.messages import Seen, SnapshotOffer
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.moe.view import HostRecord

RETURN_S: Final = 60.0
"""How long a restarted node leaves orphans to their former hosts, which may also return."""
LEAD_MIN: Final = 32
"""An expert's steps. A smaller lead is not worth a change of hosts, or a warning."""


def is_outdated(offer: SnapshotOffer | None, epoch: int, version: int) -> bool:
    """Tell whether a host must take a new snapshot before a returning node compares with it."""
    return offer is None or offer.epoch != epoch or version - offer.version > LEAD_MIN // 2


def _is_last(offer: SnapshotOffer, memory: Memory) -> bool:
    """Return whether we saw no node continue from this copy of ours.

    An expert that we reinitialized may have a lower generation than its lost predecessor. Such a
    copy counts once it has enough steps to be compared.
    """
    is_restarted = changes(offer.epoch) == 1 and next(reversed(memory.hosts)) == offer.epoch
    return memory.is_newest(offer) or (is_restarted and offer.version > LEAD_MIN)


def _host_version(event: OffersFound, live: Sequence[HostRecord]) -> int | None:
    """Return the version that the rightful host itself has offered."""
    for keeper, offer in event.offers:
        if keeper == offer.host and HostRecord(offer.epoch, keeper) in live[:1]:
            return offer.version
    return None


def learn_of_successor(ours: SnapshotOffer, event: OffersFound, memory: Memory) -> bool:
    """Note hosts that came and went in our absence, if a third node keeps their further state."""
    later = [
        offer
        for keeper, offer in event.offers
        if offer.host not in (keeper, ours.host)
        and plausible(offer.epoch)
        and offer.epoch > ours.epoch
        and offer.version > ours.version
    ]
    for offer in sorted(later, key=lambda offer: offer.age)[-1:]:
        memory.seen(offer.epoch, offer.host)
        memory.epoch = max(memory.epoch, offer.epoch)
    return bool(later)


@dataclass(slots=True)
class Returning:
    """One node's recovery state. Empty on its first start."""

    me: PeerID
    ours: dict[ExpertUID, int] = field(default_factory=dict)
    """The experts to reclaim, with the generations in which we hosted them."""
    until_s: float = -math.inf
    """Other experts are left to their hosts until this time."""
    _versions: dict[ExpertUID, int] = field(default_factory=dict)
    _generations: dict[ExpertUID, set[int]] = field(default_factory=dict)
    """The generations of our own copies: the one on disk, and each in which it was reclaimed."""
    _regained: dict[ExpertUID, int] = field(default_factory=dict)
    """Reclaimed experts hosted here that may be ahead of other copies, with their generations."""
    _unanswered: set[ExpertUID] = field(default_factory=set)
    """Experts whose later host did not respond."""
    _compares_until_s: float = -math.inf
    is_exact: bool = field(default=False, kw_only=True)
    """Any lead counts, because an expert takes only one step for each step of the run."""
    keepers_until_s: float = field(default=-math.inf, init=False)
    """Absent keepers are awaited until then, well before other nodes would adopt our experts."""
    _contested: set[ExpertUID] = field(default_factory=set)
    """Those of `ours` that were superseded while they ran here."""
    _contested_s: dict[ExpertUID, float] = field(default_factory=dict)

    @property
    def _lead_min(self) -> int:
        return 0 if self.is_exact else LEAD_MIN

    def restore(
        self,
        now_s: float,
        memories: Mapping[ExpertUID, Memory],
        seen: Mapping[ExpertUID, Sequence[Seen]],
        offers: Mapping[ExpertUID, SnapshotOffer],
    ) -> None:
        """Restore the observed hosts and our former experts; see `Placement.restore`."""
        for uid, memory in memories.items():
            offer = offers.get(uid)
            if offer is not None:  # trusted when stored, even if the observed hosts are lost
                memory.seen(offer.epoch, offer.host)
            for host in seen.get(uid, ()):
                memory.seen(host.epoch, host.host)
            memory.before = frozenset(memory.hosts)
            memory.epoch = max(memory.hosts, default=0)
            if offer is not None and offer.host == self.me and _is_last(offer, memory):
                self.ours[uid] = offer.epoch
                self._versions[uid] = offer.version
                self._generations[uid] = {offer.epoch}
        self.keepers_until_s = now_s + RETURN_S / 4
        if seen or offers:
            self.until_s = self._compares_until_s = now_s + RETURN_S

    def hosted(self, uid: ExpertUID, generation: int, now_s: float, *, taken_back: bool) -> None:
        """An expert runs here now."""
        self.ours.pop(uid, None)
        self._unanswered.discard(uid)
        self._contested.discard(uid)
        if taken_back and self.may_be_further(uid):
            self._regained[uid] = generation
            self._generations[uid].add(generation)
            self._compares_until_s = now_s + RETURN_S

    def superseded(self, uid: ExpertUID, now_s: float) -> None:
        """Another host has the better claim. Compare again if the expert was taken back recently."""
        generation = self._regained.pop(uid, None)
        if generation is not None and now_s < self._compares_until_s:
            self.ours[uid] = generation
            self._compares_until_s = now_s + RETURN_S

    def contest(self, uid: ExpertUID, generation: int, now_s: float) -> None:
        """Compare with the host that has superseded us. The pause keeps two from taking turns."""
        if uid in self.ours or now_s < self._contested_s.get(uid, -math.inf) + RETURN_S:
            return
        self.ours[uid] = generation
        self._generations[uid] = {generation}
        self._versions.pop(uid, None)
        self._contested.add(uid)
        self._contested_s[uid] = now_s
        self._compares_until_s = now_s + RETURN_S

    def handed_over(self, uid: ExpertUID) -> None:
        """A successor has our state, so no copy of ours is taken back any more."""
        for known in (self._regained, self._versions, self._generations):
            known.pop(uid, None)

    def leaves_alone(self, memory: Memory, now_s: float) -> bool:
        """Return whether an orphan is reserved for its former host."""
        return now_s < self.until_s and not memory.alive

    def is_ours_still(self, uid: ExpertUID, live: Sequence[HostRecord]) -> bool:
        """Return whether no node has continued training from our state or a later one."""
        if uid in self._contested:
            return False
        return not live or live[0].epoch < self.ours[uid] or changes(live[0].epoch) == 1

    def may_be_further(self, uid: ExpertUID) -> bool:
        """Tell whether our copy has enough steps to be compared with that of another host."""
        return uid in self._contested or self._versions.get(uid, 0) > self._lead_min

    def is_pending(self, uid: ExpertUID) -> bool:
        """Tell whether our copy has yet to be compared with that of another host."""
        return uid in self.ours and self.may_be_further(uid)

    def asks_again(self, event: OffersFound, live: Sequence[HostRecord]) -> bool:
        """Tell whether to postpone the decision, because a later host has not said how far it is."""
        if self.is_ours_still(event.uid, live) or _host_version(event, live) is not None:
            return False
        self._unanswered.add(event.uid)
        is_orphan = event.uid in self._contested and not live
        return self.protects(event.uid, event.now_s) and not is_orphan

    def prevails(self, ours: SnapshotOffer, event: OffersFound, live: Sequence[HostRecord]) -> bool:
        """Tell whether to take an expert back. Only its host can say how far it is now."""
        theirs = _host_version(event, live)
        is_recreated = event.uid in self._contested and bool(live) and changes(live[0].epoch) == 1
        lead_min = 0 if is_recreated else self._lead_min
        if theirs is not None and abs(ours.version - theirs) > lead_min:
            return ours.version > theirs
        # If a later host is gone without an answer, its keepers may have more than we do.
        return event.uid not in self._unanswered and self.is_ours_still(event.uid, live)

    def protects(self, uid: ExpertUID, now_s: float) -> bool:
        """Tell whether our copy must not be replaced yet, because it may be taken back."""
        return now_s < self._compares_until_s and (self.is_pending(uid) or uid in self._regained)

    def newest_of_ours(
        self, event: OffersFound, memory: Memory
    ) -> tuple[SnapshotOffer, tuple[PeerID, ...]] | None:
        """Return the newest copy of our former expert that has not failed to fetch, and its keepers."""
        ours = [
            offer
            for _, offer in event.offers
            if offer.host == self.me
            and offer.epoch in self._generations.get(event.uid, ())
            and offer.root not in memory.failures
        ]
        if not ours:
            return None
        newest = max(ours, key=lambda offer: offer.age)
        return newest, tuple(keeper for keeper, o in event.offers if o.root == newest.root)
