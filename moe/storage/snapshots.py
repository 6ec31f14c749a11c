"""A node's expert snapshots: the newest of each hosted expert, and two per expert it backs up."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import trio
from torch import Tensor

from murmura.moe.calls.server import Expert, ExpertServer
from murmura.moe.storage.disk import (
    Held,
    Writable,
    part_kept,
    part_of,
    sign,
    snapshot_name,
    snapshot_of,
    tensors_of,
)
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.messages import SnapshotOffer, signed_bytes
from murmura.protocols.moe.returning import is_outdated
from murmura.protocols.moe.store import Store, Verdict
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.moe.view import HostRecord
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.snapshot import Snapshot


class ExpertSnapshots:
    """The snapshots that are served to peers and written to disk. `server` has the hosted experts."""

    def __init__(
        self,
        context: RunContext,
        server: ExpertServer,
        compute: ComputeThread,
        codec: ComputeThread,
        spool: Path | None = None,
    ) -> None:
        self._context = context
        self._run_id = context.run.run_id  # each access hashes the run
        self._server = server
        self._compute = compute
        self._codec = codec
        self._spool = spool
        self._own: dict[ExpertUID, Held] = {}
        self._store = Store()
        self._kept: dict[ExpertUID, Snapshot] = {}
        """Backups of experts that others host or hosted, as recorded in the store."""
        self.stored_s: dict[ExpertUID, float] = {}
        """When each of those arrived."""
        self.fallbacks: dict[ExpertUID, Held] = {}
        """Earlier backups, for `roll_back`. They do not outlast a restart."""
        self._dropped: dict[ExpertUID, Expert] = {}
        """Superseded experts whose last state is not shelved yet."""
        self.keeps_released = False
        """Whether to back up an expert that is handed over: its successor has no backup yet."""

    # --- hosted experts ---

    async def newest(self, uid: ExpertUID) -> Held | None:
        """Return a hosted expert's newest signed snapshot, retaking it if the expert has stepped."""
        expert = self._server.experts.get(uid)
        if expert is None or expert.replica:
            return None
        held = self._own.get(uid)
        if held is not None and held.offer.age == (expert.epoch, expert.hosted.version):
            return held
        held = await self._signed_state(expert)
        if uid in self._server.experts:
            self._own[uid] = held
        return held

    async def _signed_state(self, expert: Expert) -> Held:
        uid = expert.uid
        version, tensors = await self._compute.run_own(part_of(expert).snapshot)
        snapshot = await self._made(uid, expert.epoch, version, tensors)
        offer = sign(self._context.signer, self._run_id, uid, expert.epoch, snapshot)
        return Held(offer, snapshot)

    async def _made(
        self, uid: ExpertUID, generation: int, version: int, tensors: Mapping[str, Tensor]
    ) -> Snapshot:
        name = snapshot_name(uid, generation)
        return await self._codec.run_own(snapshot_of, tensors, name, version, self._spool)

    def gave_up(self, uid: ExpertUID, *, keep: bool) -> None:
        """Record that an expert is no longer hosted here."""
        held = self._own.pop(uid, None)
        if held is not None and (keep or self.keeps_released):
            self.shelve(uid, held)

    def superseded(self, expert: Expert) -> None:
        """Note that `shelve_last` is due."""
        self._dropped[expert.uid] = expert

    async def last_kept(self, uid: ExpertUID) -> SnapshotOffer | None:
        """Return our backup, with all steps that the expert took here."""
        if (expert := self._dropped.get(uid)) is not None:
            await self.shelve_last(expert)
        return self.kept.get(uid)

    async def shelve_last(self, expert: Expert) -> None:
        """Save an expert's progress since its last snapshot: the winning claimant may be Byzantine.

        Such a peer may have no state at all.
        """
        self.shelve(expert.uid, await self._signed_state(expert))
        self._dropped.pop(expert.uid, None)

    # --- backups for other hosts ---

    @property
    def kept(self) -> Mapping[ExpertUID, SnapshotOffer]:
        """The snapshots that we back up for other hosts."""
        return self._store.offers

    @property
    def formerly_own(self) -> dict[ExpertUID, SnapshotOffer]:
        """The kept snapshots that this node made while it hosted their experts."""
        return {uid: offer for uid, offer in self.kept.items() if offer.host == self._context.me}

    def shelve(self, uid: ExpertUID, held: Held) -> None:
        """Keep a snapshot that we previously hosted or backed up, unless we have a newer one."""
        if self._store.put_own(uid, held.offer):
            self._kept[uid] = held.snapshot
            self.stored_s[uid] = trio.current_time()

    def drop(self, uid: ExpertUID) -> None:
        """Forget our backup of an expert."""
        self._store.drop(uid)
        del self._kept[uid], self.stored_s[uid]
        self.fallbacks.pop(uid, None)

    def held(self, uid: ExpertUID) -> Held | None:
        """Return our backup of an expert."""
        offer = self._store.offers.get(uid)
        return Held(offer, self._kept[uid]) if offer is not None else None

    def judge(self, uid: ExpertUID, offer: SnapshotOffer, hosts: Sequence[HostRecord]) -> Verdict:
        return self._store.judge(uid, offer, hosts)

    async def keep(
        self,
        uid: ExpertUID,
        offer: SnapshotOffer,
        tensors: Mapping[str, Tensor],
        hosts: Callable[[], Sequence[HostRecord]],
        is_refused: Callable[[], bool] = lambda: False,
    ) -> bool:
        """Keep a fetched snapshot, unless a better one has arrived or its host `is_refused` by now."""
        held = await self.rebuilt(uid, offer, tensors)
        before = self.held(uid)
        if held is None or is_refused() or not self._store.put(uid, offer, hosts()):
            return False
        if before is not None:
            self.fallbacks.setdefault(uid, before)
        self._kept[uid] = held.snapshot
        self.stored_s[uid] = trio.current_time()
        return True

    def roll_back(self, host: PeerID, sound_until_s: float) -> None:
        """Replace the backups that a faulty host has made since that time with their fallbacks."""
        for uid in list(self.fallbacks):
            if self.kept[uid].host == host and self.stored_s[uid] > sound_until_s:
                held = self.fallbacks.pop(uid)
                self._store.roll_back(uid, held.offer)
                self._kept[uid] = held.snapshot

    async def rebuilt(
        self, uid: ExpertUID, offer: SnapshotOffer, tensors: Mapping[str, Tensor]
    ) -> Held | None:
        """Return a fetched state as a snapshot; None if its host used another chunk size."""
        snapshot = await self._made(uid, offer.epoch, offer.version, tensors)
        return Held(offer, snapshot) if snapshot.manifest.root == offer.root else None

    async def tensors(
        self, uid: ExpertUID, root: bytes, expected: Mapping[str, TensorSpec]
    ) -> Mapping[str, Tensor] | None:
        """Return the tensors of our backup if it has this root."""
        kept = self._store.offers.get(uid)
        if kept is None or kept.root != root:
            return None
        return await self._codec.run_own(tensors_of, self._kept[uid], expected)

    # --- both kinds ---

    def offer_of(self, uid: ExpertUID) -> SnapshotOffer | None:
        """Return the offer of the newest local snapshot."""
        own = self._own.get(uid)
        return own.offer if own is not None else self._store.offers.get(uid)

    async def recent_offer(self, uid: ExpertUID, *, is_exact: bool) -> SnapshotOffer | None:
        """Like `offer_of`, for a node that compares its state with that of our hosted expert."""
        expert = self._server.experts.get(uid)
        last = self.offer_of(uid)
        if expert and (is_exact or is_outdated(last, expert.epoch, expert.hosted.version)):
            await self.newest(uid)
        return self.offer_of(uid)

    def age_of(self, uid: ExpertUID) -> tuple[int, int] | None:
        """Return the generation and version of the hosted expert, or else of our backup."""
        expert = self._server.experts.get(uid)
        if expert is not None and not expert.replica:
            return expert.epoch, expert.hosted.version
        return self.kept[uid].age if uid in self.kept else None

    async def save(self, uid: ExpertUID, expected: Mapping[str, TensorSpec]) -> bool:
        """Write that state to disk now, and return whether it is there."""
        checkpoints = self._context.checkpoints
        expert = self._server.experts.get(uid)
        if expert is not None and not expert.replica:
            return await checkpoints.save(part_of(expert), self._compute)
        held = self.held(uid)
        return held is not None and await checkpoints.save(
            part_kept(uid, held, expected), self._codec
        )

    def find(self, name: str, version: int) -> Snapshot | None:
        for snapshot in self._all():
            if (snapshot.manifest.part, snapshot.manifest.version) == (name, version):
                return snapshot
        return None

    @property
    def nbytes(self) -> int:
        return sum(snapshot.data.nbytes for snapshot in self._all())

    @property
    def in_memory(self) -> int:
        """The number of snapshots that are not on disk."""
        return sum(snapshot.spooled is None for snapshot in self._all())

    def _all(self) -> Iterator[Snapshot]:
        yield from (held.snapshot for held in self._own.values())
        yield from self._kept.values()
        yield from (held.snapshot for held in self.fallbacks.values())

    def writable(self, expected: Mapping[str, TensorSpec]) -> Writable:
        """Return what to persist: the live state of hosted experts, and backups for other hosts."""
        kept = {
            uid: (part_kept(uid, Held(self._store.offers[uid], snapshot), expected), self._codec)
            for uid, snapshot in self._kept.items()
        }
        return kept | {of.uid: (part_of(of), self._compute) for of in self._server.hosted}

    def is_signed(self, offer: SnapshotOffer) -> bool:
        signed = signed_bytes(self._run_id, offer)
        return self._context.verify(offer.host, signed, offer.signature)
