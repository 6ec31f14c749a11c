"""A restricted run's allowlist: stored with the run, gossiped, and checked for every peer."""

from __future__ import annotations

import logging
import math
import operator
from pathlib import Path
from typing import Final

import msgpack
import trio

from murmura.node.errors import ControlError
from murmura.node.machine.host.files import Writer, write_atomically
from murmura.node.machine.host.identity import verify_signature
from murmura.node.stored.run.membership import Membership
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import Limits, unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.member.allowlist import (
    ALLOWED_MAX,
    ALLOWLIST_SERVICE,
    Introduction,
    SignedAllowlist,
    new_list,
)
from murmura.protocols.owner.amendments.amendment import Access
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.protocols.status.services import AllowlistSection
from murmura.protocols.wire.formats import plain
from murmura.protocols.wire.ports import Host, Signer
from murmura.protocols.wire.replies import Hello
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Guard, Incoming, Rates
from murmura.swarm.runtime.calls.endpoints import Endpoints
from murmura.swarm.runtime.calls.rpc import Rpc

log = logging.getLogger(__name__)

FILE: Final = "guests.msgpack"
LOOK_EVERY_S: Final = 2.0
AGAIN_S: Final = 30.0
"""Interval between exchanges with a peer if the list is unchanged; every poll if we have none."""
KNOCKS_MAX: Final = 16

_SHORT: Final = Limits(header_bytes_max=32 * 1024, body_bytes_max=0, tensors_max=0)
ALLOWLIST: Final = Rpc(
    ALLOWLIST_SERVICE, plain(Introduction), plain(Introduction), timeout_s=10.0, limits=_SHORT
)


class Allowlist:
    """Service that tracks the peers admitted by the run's owner. Survives restarts of its task.

    Args:
      host: must also accept unlisted peers, so that they can introduce themselves.
    """

    name = ALLOWLIST_SERVICE

    def __init__(
        self,
        membership: Membership,
        signer: Signer,
        host: Host,
        guard: Guard,
        rates: Rates,
        writer: Writer = operator.call,
    ) -> None:
        self._membership = membership
        self._signer = signer
        self._writer = writer
        self.host = host
        self.access = Access()
        """Set by amendments. An allowlist there overrides this one."""
        self._list: SignedAllowlist | None = None
        self._is_read = self._is_damaged = False
        self._met_s: dict[PeerID, float] = {}
        """When each peer was sent the newest list."""
        self._refused_by: set[PeerID] = set()
        self.knocking: dict[PeerID, None] = {}
        """Peers requesting admission, newest last."""
        self._changed = trio.Event()
        run = membership.run_id
        run_key = membership.run_key
        self._caller = Caller(host, hello=Hello(run=run), run_key=run_key, guard=guard, rates=rates)
        self._endpoints = Endpoints(
            host, run, run_key=run_key, guard=guard, rates=rates, limits=_SHORT
        )

    # --- access checks ---

    @property
    def owner(self) -> PeerID | None:
        """The peer that signs the list; None if the run is open or not yet known."""
        spec = self._membership.spec
        owner = spec.security.owner if spec is not None else ""
        return PeerID.from_text(owner) if owner else None

    @property
    def peers(self) -> tuple[PeerID, ...]:
        """The allowlisted peers."""
        return known.peers if (known := self._known()) is not None else ()

    def refuses(self, peer: PeerID) -> bool:
        """Return whether a peer is excluded. Until a list arrives, the invite decides."""
        if self.access.allowlist is not None or peer in self.access.banned:
            return peer != self._signer.peer_id and self.access.refuses(peer)
        owner = self.owner
        if owner is None or peer in (owner, self._signer.peer_id):
            return False
        known = self._known()
        if known is not None:
            return peer not in known.peers
        return self._is_damaged or owner == self._signer.peer_id

    @property
    def problem(self) -> str:
        """A human-readable reason why this node is excluded, or an empty string."""
        me = self._signer.peer_id
        known = self._known()
        is_in = known is not None and me in known.peers and self.owner not in self._refused_by
        is_unused = self._membership.spec is not None and self.owner is None
        if is_in or is_unused or me == self.owner or not self._refused_by:
            return ""
        return (
            f"this run has an allowlist: its owner adds this node with `murmura admit {me}`"
            " or `murmura amend --allow PEER`"
        )

    def admit(self, peer: PeerID, *, remove: bool = False) -> None:
        """Write a new list. Raises ControlError unless this node is the owner's."""
        if self.access.allowlist is not None:
            raise ControlError(
                "not-now",
                "this run's allowlist is set by amendments",
                "use `murmura amend --allow PEER`",
            )
        if self.owner != self._signer.peer_id:
            who = f"{self.owner} does" if self.owner else "any peer with an invite can join"
            raise ControlError("not-now", f"this node manages no allowlist: {who}")
        peers = set(self.peers) - {peer} if remove else {*self.peers, peer}
        if len(peers) > ALLOWED_MAX:
            raise ControlError("bad-params", f"an allowlist holds at most {ALLOWED_MAX} peers")
        number = self._list.number + 1 if self._list is not None else 1
        self._keep(new_list(self._signer, self._membership.run_id, number, peers))
        self.knocking.pop(peer, None)

    def _known(self) -> SignedAllowlist | None:
        if not self._is_read and self._membership.spec is not None:
            self._is_read = True
            self._list = self._read() if self.owner is not None else None
            self._is_damaged = self._list is None and self._path.exists()
        return self._list

    def _shown_to(self, peer: PeerID) -> SignedAllowlist | None:
        return None if self.refuses(peer) else self._known()

    # --- the service ---

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Gossip the list and accept newer versions until cancelled."""
        await self._endpoints.open(ALLOWLIST.serve(self._answer))
        async with trio.open_nursery() as nursery:
            await nursery.start(self._caller.run)
            task_status.started()
            while True:
                with trio.move_on_after(LOOK_EVERY_S):
                    await self._changed.wait()
                self._changed = trio.Event()
                # A node that does not know the run yet may be denied access to request it.
                if self.owner is not None or self._membership.spec is None:
                    await self._meet_all()

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> AllowlistSection:
        return {"guests": len(self.peers), "knocking": len(self.knocking)}

    async def _meet_all(self) -> None:
        now_s = trio.current_time()
        peers = await self.host.peers()
        self._met_s = {peer: met_s for peer, met_s in self._met_s.items() if peer in peers}
        again_s = AGAIN_S if self._known() is not None else 0.0
        async with trio.open_nursery() as nursery:
            for peer in peers:
                if now_s >= self._met_s.get(peer, -math.inf) + again_s:
                    self._met_s[peer] = now_s
                    nursery.start_soon(self._meet, peer)

    async def _meet(self, peer: PeerID) -> None:
        """Exchange lists with a peer, and disconnect it if it is unlisted. It may retry."""
        try:
            reply = await ALLOWLIST.ask(
                self._caller, peer, Introduction(known=self._shown_to(peer))
            )
            (self._refused_by.discard if reply.heard else self._refused_by.add)(peer)
            with self._caller.guard.blaming(peer):
                self._take(reply)
        except CALL_FAILURES as error:
            log.debug("not introduced: peer=%s reason=%s", peer, error)
        if self.refuses(peer):
            await self.host.disconnect(peer)

    @ALLOWLIST.handler
    async def _answer(self, incoming: Incoming, theirs: Introduction) -> Introduction:
        peer = incoming.peer
        self._take(theirs)
        refused = self.refuses(peer)
        if refused and peer not in self.knocking:
            log.info("admission requested: peer=%s", peer)
            self.knocking[peer] = None
            if len(self.knocking) > KNOCKS_MAX:
                del self.knocking[next(iter(self.knocking))]
        return Introduction(known=self._shown_to(peer), heard=not refused)

    def _take(self, said: Introduction) -> None:
        """Store a newer list. Raises RemoteProtocolError if the owner has not signed it."""
        owner = self.owner
        known = self._known()
        found = said.known
        if owner is None or found is None or (known and found.number <= known.number):
            return
        if not found.is_signed(owner, self._membership.run_id, verify_signature):
            raise RemoteProtocolError("sent an allowlist that the run's owner has not signed")
        self._keep(found)

    # --- on the disk ---

    @property
    def _path(self) -> Path:
        return self._membership.folder / FILE

    def _keep(self, found: SignedAllowlist) -> None:
        log.info("allowlist: number=%d guests=%d", found.number, len(found.peers))
        self._list = found
        self._met_s.clear()
        self._changed.set()
        self._writer(self._write)

    def _write(self) -> None:
        write_atomically(self._path, bytes(msgpack.packb(encode(self._list))))

    def _read(self) -> SignedAllowlist | None:
        """Load the stored list. If it is corrupt, only the owner is allowed until a member resends it."""
        try:
            found = decode(SignedAllowlist, unpack_untrusted(self._path.read_bytes()))
        except FileNotFoundError:
            return None
        except (OSError, RemoteProtocolError, SchemaError) as error:
            log.warning("the allowlist cannot be read: %s", error)
            return None
        owner = self.owner
        assert owner is not None
        return found if found.is_signed(owner, self._membership.run_id, verify_signature) else None
