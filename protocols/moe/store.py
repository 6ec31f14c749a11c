"""A keeper's snapshots of other nodes' experts: for each, the newest from the host in the DHT."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.messages import SnapshotOffer
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.moe.view import HostRecord

Verdict: TypeAlias = Literal["fetch", "kept", "old", "overtaken"]
"""`fetch`: it is wanted. `kept`: it is stored. `old`: a newer one is stored. `overtaken`: the DHT
lists another host, or does not list this one yet.
"""


def supersedes(offer: SnapshotOffer, released: SnapshotOffer, host: PeerID | None) -> bool:
    """Tell whether a backup is from the present `host`, and has all steps of an earlier host's."""
    is_further = offer.epoch > released.epoch and offer.version >= released.version
    return is_further and (offer.uid, offer.host) == (released.uid, host)


class Store:
    """The stored snapshots. The caller verifies signatures."""

    def __init__(self) -> None:
        self._offers: dict[ExpertUID, SnapshotOffer] = {}

    @property
    def offers(self) -> Mapping[ExpertUID, SnapshotOffer]:
        return self._offers

    def judge(
        self, uid: ExpertUID, offer: SnapshotOffer, host_records: Sequence[HostRecord]
    ) -> Verdict:
        """Decide whether to fetch a snapshot that its host asks us to keep.

        Any peer can sign for any generation, and others may later trust what we keep. So accept only the
        host that the DHT lists or, if it lists none, the stored snapshot's host in the same generation.

        Args:
          host_records: the expert's known hosts, the rightful one first.
        """
        kept = self._offers.get(uid)
        if kept is not None and kept.root == offer.root:
            return "kept"
        named = HostRecord(offer.epoch, offer.host) in host_records[:1]
        continues = kept is not None and (kept.host, kept.epoch) == (offer.host, offer.epoch)
        if not named and (host_records or not continues):
            return "overtaken"
        # Any other listed generation is wanted, even an older one: it may be a reinitialization.
        newer = kept is None or not continues or offer.version > kept.version
        return "fetch" if newer else "old"

    def put(self, uid: ExpertUID, offer: SnapshotOffer, host_records: Sequence[HostRecord]) -> bool:
        """Store a fetched snapshot, unless a better one has arrived meanwhile."""
        if self.judge(uid, offer, host_records) != "fetch":
            return False
        self._offers[uid] = offer
        return True

    def put_own(self, uid: ExpertUID, offer: SnapshotOffer) -> bool:
        """Store the last snapshot of an expert lost to a better claim, unless a newer one is stored."""
        kept = self._offers.get(uid)
        if kept is not None and kept.age >= offer.age:
            return False
        self._offers[uid] = offer
        return True

    def drop(self, uid: ExpertUID) -> None:
        del self._offers[uid]

    def roll_back(self, uid: ExpertUID, offer: SnapshotOffer) -> None:
        """Return to an earlier snapshot, because the stored one is from a faulty host."""
        self._offers[uid] = offer
