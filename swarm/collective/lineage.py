"""The shell of the service `lineage`: what members tell each other beyond their status."""

from __future__ import annotations

import logging
import random
import zlib
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import Any, Final, assert_never, cast

import trio

from murmura.protocols.collective.ancestry import Ancestry
from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.events import BitsDiffer, CollectiveEvent, LeadClaimed
from murmura.protocols.collective.lineage import (
    AncestryWanted,
    Checksum,
    Finished,
    Further,
    Request,
    StanceTaken,
    prevailing,
)
from murmura.protocols.collective.messages import PeerStatus, Stance
from murmura.protocols.collective.policies import Planning
from murmura.protocols.collective.progress import ASKED_MAX
from murmura.protocols.ids import PeerID
from murmura.protocols.wire.formats import UNCHECKED, plain
from murmura.protocols.wire.ports import PeerUnreachableError
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.calls import CALL_FAILURES, Incoming
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.tensors.wire import bytes_of

log = logging.getLogger(__name__)


LINEAGE_SERVICE: Final = "lineage"
LINEAGE: Final[Rpc[Request, Any]] = Rpc(
    LINEAGE_SERVICE, plain(cast("Any", Request)), UNCHECKED, timeout_s=8.0
)
_ANCESTRY: Final = LINEAGE.replying(plain(Ancestry).or_none())
_STANCE: Final = LINEAGE.replying(plain(StanceTaken).or_none())
_CHECKSUM: Final = LINEAGE.replying(plain(Checksum).or_none())
_FINISHED: Final = LINEAGE.replying(plain(Finished).or_none())
_COMPARE_S: Final = 5.0
"""The delay of a comparison, in which the other members reach the same state."""
_CHECKSUMS_KEPT: Final = 8
_ANCESTRIES_ASKED: Final = 2
"""Per round. What one member knows then reaches a full group in a few rounds."""


class Lineage:
    """One peer's side of the service.

    Args:
      feed: gives the core an event.
      suspended: returns the members that this peer leaves out.
    """

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        replica: Replica,
        core: Collective[Planning],
        *,
        feed: Callable[[CollectiveEvent], None],
        suspended: Callable[[], Collection[PeerID]],
    ) -> None:
        self._me = context.me
        self._steps = context.run.training.steps
        self._caller = resources.caller
        self._replica = replica
        self._core = core
        self._feed = feed
        self._suspended = suspended
        self._rng = random.Random(context.me)
        self._checksums: deque[Checksum] = deque(maxlen=_CHECKSUMS_KEPT)
        self._uncompared: dict[int, Checksum] = {}
        """By fragment."""
        self._is_due = trio.Event()

    @LINEAGE.handler
    async def answer(
        self, incoming: Incoming, request: Request
    ) -> Ancestry | StanceTaken | Checksum | Finished | None:
        match request:
            case AncestryWanted():
                return self._replica.ancestry
            case Further():
                return StanceTaken(self._stance_on(incoming.peer))
            case Checksum(fragment, lineage_hash, value):
                for own in self._checksums:
                    if (own.fragment, own.line) == (fragment, lineage_hash):
                        if own.value != value and incoming.peer in self._core.state.contacts:
                            self._compare_soon(own)
                        return own
                return None
            case Finished():
                return self._finished
            case _:
                assert_never(request)

    # --- other lineages ---

    async def ancestry_of(self, peer: PeerID) -> Ancestry | None:
        with suppress(*CALL_FAILURES):
            return await _ANCESTRY.ask(self._caller, peer, AncestryWanted())
        return None

    async def group_knows_founder(self) -> bool:
        """Ask some members of our last round whether their ancestry is closed."""
        others = [peer for peer in self._core.state.fragments[0].group if peer != self._me]
        for peer in self._rng.sample(others, min(_ANCESTRIES_ASKED, len(others))):
            ancestry = await self.ancestry_of(peer)
            if ancestry is not None and not ancestry.is_open:
                return True
        return False

    async def stance_of(self, peer: PeerID, status: PeerStatus) -> Stance:
        """Tell a member if we are clearly further than it is, and return its stance on that."""
        rivals = self._core.state.progress.rivals
        ours = self._core.status
        if rivals is None or not (status.step and status.fragments and ours.fragments):
            return "open"
        if not rivals.is_further(ours.fragments[0].version, status.fragments[0].version):
            return "open"
        try:
            taken = await _STANCE.ask(self._caller, peer, Further())
        except PeerUnreachableError:
            return "refused"  # an earlier release, which never follows a minority
        except CALL_FAILURES:
            return "open"
        return taken.stance if taken else "open"

    async def has_finished_first(self, peer: PeerID, status: PeerStatus) -> bool | None:
        """Compare the ages of two final models. None if there are not two, or one age is unknown."""
        ours = self._finished
        hashes = [fragment.lines[0] for fragment in status.fragments]
        is_final = all(fragment.version >= self._steps for fragment in status.fragments)
        if ours is None or not (hashes and is_final) or b"".join(hashes) == self._replica.base:
            return None
        with suppress(*CALL_FAILURES):
            theirs = await _FINISHED.ask(self._caller, peer, ours)
            if theirs and theirs != ours:
                return theirs.unix_s < ours.unix_s
        return None

    @property
    def _finished(self) -> Finished | None:
        is_final = all(history.version >= self._steps for history in self._replica.histories)
        return Finished(self._replica.changed_unix_s) if is_final else None

    def _stance_on(self, peer: PeerID) -> Stance:
        rivals = self._core.state.progress.rivals
        if peer in self._suspended():
            return "refused"
        self._feed(LeadClaimed(trio.current_time(), peer))
        return rivals.stance_on(peer) if rivals else "open"

    # --- comparing bits ---

    def checksum(self, fragment: int) -> Checksum:
        """Read a fragment's outer parameters, which must not change meanwhile. In a thread."""
        replica = self._replica
        value = 0
        for span in replica.fragments.spans(fragment):
            block = replica.fragments.read(replica.outer.parameters, fragment, span)
            value = zlib.crc32(bytes_of(block), value)
            spool.release(block)
            advance()
        return Checksum(fragment, replica.histories[fragment].hashes[0], value)

    def compare(self, checksum: Checksum) -> None:
        """Compare our checksum with those of the members."""
        self._checksums.append(checksum)
        self._compare_soon(checksum)

    def adopted(self, fragment: int) -> None:
        """Forget the checksums of bits that have been replaced."""
        kept = (checksum for checksum in self._checksums if checksum.fragment != fragment)
        self._checksums = deque(kept, maxlen=_CHECKSUMS_KEPT)

    def _compare_soon(self, checksum: Checksum) -> None:
        self._uncompared.setdefault(checksum.fragment, checksum)
        if checksum.line == self._replica.histories[checksum.fragment].hashes[0]:
            self._uncompared[checksum.fragment] = checksum
        self._is_due.set()

    async def run(self) -> None:
        """Compare until cancelled."""
        while True:
            await self._is_due.wait()
            await trio.sleep(_COMPARE_S)
            due = self._uncompared
            self._uncompared = {}
            self._is_due = trio.Event()
            for own in due.values():
                contacts = self._core.state.contacts
                await self._compare(own, self._rng.sample(contacts, min(ASKED_MAX, len(contacts))))

    async def _compare(self, own: Checksum, peers: Sequence[PeerID]) -> None:
        group = self._core.state.fragments[own.fragment].group
        found = dict[PeerID, int]()

        async def ask(peer: PeerID) -> None:
            theirs = None
            with suppress(*CALL_FAILURES):
                theirs = await _CHECKSUM.ask(self._caller, peer, own)
            if theirs or peer in group:  # silence counts for us, or one member could outvote all
                found[peer] = (theirs or own).value

        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(ask, peer)
        if own in self._checksums and (donors := prevailing(self._me, own.value, found)):
            log.warning(
                "this node's model differs from the other members', and is replaced by theirs:"
                " fragment=%d members=%d",
                own.fragment,
                len(donors),
            )
            self._feed(BitsDiffer(trio.current_time(), own.fragment, donors))
