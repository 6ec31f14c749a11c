"""Names the experts that the run waits for, gives them up on command, and reports what was lost."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from functools import partial

import msgpack
import trio

from murmura.moe.calls.members import LOOK_S, Members
from murmura.moe.placement.placing import ExpertPlacing
from murmura.moe.result.result_store import ResultStore
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.messages import Seen, SnapshotOffer
from murmura.protocols.moe.result.messages import Notes, NotesWanted, Setback
from murmura.protocols.moe.result.setbacks import SeenVersions, Setbacks, named_experts, warnings_of
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.schema import encode
from murmura.protocols.shown import listed
from murmura.swarm.mode import RunContext


class MissingExperts:
    """The shell of `protocols.moe.result.setbacks`."""

    def __init__(
        self,
        context: RunContext,
        placing: ExpertPlacing,
        members: Members,
        store: ResultStore,
        seen: SeenVersions,
    ) -> None:
        self._context = context
        self._placing = placing
        self._members = members
        self._store = store
        self._uids = {str(uid): uid for uid in placing.core.uids}
        self._setbacks = Setbacks(seen)
        self._published = 0
        self._given_up: set[ExpertUID] = set()
        self._theirs: dict[PeerID, tuple[bytes, tuple[str, ...]]] = {}
        """The digest of each member's notes, and the experts that it has given up."""
        self.notes = Notes()
        self.digest = b""
        self.warnings: tuple[str, ...] = ()

    async def restore(self, remembered: Iterable[Setback]) -> None:
        self._merge(self._context.me, remembered)
        if self._context.checkpoints.enabled:
            self._merge(self._context.me, await trio.to_thread.run_sync(self._store.read_setbacks))
        await self.publish()

    async def run(self, on_given_up: Callable[[], object]) -> None:
        """Start it once the snapshots on this node's disk have been read."""
        for offer in self._placing.snapshots.formerly_own.values():
            self.host_left(offer)  # no other member may know how far it had come
        while True:
            await trio.sleep(LOOK_S)
            await self.update()
            self._give_up_unsaved()
            named = {name for _, names in self._theirs.values() for name in names}
            if named and (uids := [uid for uid in self.uids if str(uid) in named]):
                on_given_up()
                self._placing.give_up(uids)

    def _give_up_unsaved(self) -> None:
        core = self._placing.core
        if unsaved := core.safeguard.without_any_copy(core.memories, self._context.me):
            uids = [uid for uid in self.uids if uid in unsaved]
            self.give_up([uid for uid in uids if not core.memories[uid].is_given_up])

    async def update(self) -> None:
        """Fetch the members' notes that have changed."""
        reports = {peer: r for peer, r in self._members.reports.items() if r.notes}
        self._theirs = {peer: self._theirs[peer] for peer in reports if peer in self._theirs}
        for peer, report in reports.items():
            if self._theirs.get(peer, (b"",))[0] != report.notes:
                self._theirs.pop(peer, None)
                if notes := await self._members.ask(peer, NotesWanted(), Notes):
                    self._theirs[peer] = report.notes, notes.given_up
                    self._merge(peer, notes.setbacks)
        await self.publish()

    async def publish(self) -> None:
        """Show and store what has changed."""
        memories = self._placing.core.memories
        self._given_up = {uid for uid in self._given_up if memories[uid].is_given_up}
        given_up = tuple(sorted(map(str, self._given_up)))
        if (self._setbacks.changes, given_up) == (self._published, self.notes.given_up):
            return
        self._published = self._setbacks.changes
        self.notes = Notes(self._setbacks.entries, given_up)
        self.digest = hashlib.sha256(msgpack.packb(encode(self.notes))).digest()
        self.warnings = warnings_of(self.notes.setbacks)
        if self._context.checkpoints.enabled:
            write = partial(self._store.write_setbacks, self.notes.setbacks)
            await self._context.checkpoints.store("the list of the experts' losses", write)

    @property
    def uids(self) -> list[ExpertUID]:
        """The trained experts that have no host."""
        core = self._placing.core
        return [
            uid
            for uid, memory in core.memories.items()
            if core.safeguard.is_trained
            and memory.missing_since_s is not None
            and (core.safeguard.needs_all or memory.last_known or memory.awaited_s is not None)
        ]

    def describe(self, uids: Iterable[ExpertUID]) -> str:
        """Return `2 experts (ffn0.1, ffn1.3), last held by anna`."""
        seen = {uid: self._placing.core.memories[uid].last_known for uid in uids}
        hosts = {last.host for last in seen.values() if last}
        me = self._context.me
        names = sorted("this node" if h == me else self._context.name_of(h) for h in hosts)
        return f"{named_experts(seen)}, last held by {listed(names) or 'an absent member'}"

    def give_up(self, uids: list[ExpertUID]) -> None:
        self._given_up.update(uids)
        self._placing.give_up(uids)

    def host_left(self, last: SnapshotOffer) -> None:
        """Note how far a host came, which tells later whether its successor lacks any step."""
        end = Setback(
            uid=last.uid, epoch=last.epoch, holder=last.host, resumed=None, reached=last.version
        )
        self._merge(last.host, [end])

    def continued(
        self, uid: ExpertUID, source: SnapshotOffer | None, version: int, *, is_at_end: bool
    ) -> None:
        """Note an expert that is about to run here, from a snapshot or its initial weights."""
        me = self._context.me
        core = self._placing.core
        memory = core.memories[uid]
        is_new = source is None and not memory.is_given_up
        if is_new or core.safeguard.final_versions or not core.safeguard.is_trained:
            return
        last = memory.last_known
        if source is not None:
            is_taken_back = memory.missing_since_s is None or memory.last_host == source.host == me
            if last is None or is_taken_back or source.epoch > last.epoch:
                last = Seen(source.epoch, source.host)
        setback = Setback(
            uid=str(uid),
            epoch=last.epoch if last else 0,
            holder=last.host if last else None,
            resumed=version,
            reached=version if source and last and last.host == me else None,
            is_reset=source is None,
            is_late=is_at_end and memory.is_given_up,
        )
        self._merge(me, [setback])

    def _merge(self, sender: PeerID, setbacks: Iterable[Setback]) -> None:
        self._setbacks.merge(sender, (s for s in setbacks if s.uid in self._uids))
