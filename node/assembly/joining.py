"""Join the swarm and stay connected: dial known peers, fetch the run, detect isolation, redial.

An unreachable bootstrap peer is never fatal: it is reported per address and retried with backoff.
One responding address is enough. Members announce their addresses in the DHT, so a node that has
joined once can rejoin without the addresses in its invite.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any, Final

import msgpack
import trio

from murmura.node.assembly.node import Dialled, Node
from murmura.node.assembly.timekeeping import compare_clocks
from murmura.node.errors import ConfigError, IdentityTakenError
from murmura.node.host.clock import SET_S
from murmura.node.p2pd.addresses import in_order_of_reach
from murmura.node.p2pd.overlay import on_overlay, overlay_interfaces
from murmura.node.run.membership import way_to
from murmura.node.services import backoff_s
from murmura.protocols.duplicate import Duplicate, Start, judge
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.founding import Founding, founder_of, founding
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.invite import InviteError, check_address
from murmura.protocols.lifecycle import LifecycleState
from murmura.protocols.ports import DirectoryRecord, PeerUnreachableError
from murmura.protocols.run import UnknownRunError
from murmura.protocols.run.public import (
    RUN_SERVICE,
    RunReply,
    RunRequest,
    run_reply_untrusted,
)
from murmura.protocols.schema import SchemaError, Size, decode, encode
from murmura.swarm.calls import CALL_FAILURES

log = logging.getLogger(__name__)

DIAL_S: Final = 10.0
"""Timeout per address. Dials are concurrent, so an unreachable address costs only this."""
DIALS_AT_ONCE: Final = 8
ASK_S: Final = 10.0
"""Timeout of a small request to a peer that has just responded."""
COUNT_EVERY_S: Final = 10.0
"""Interval between peer counts. With `isolated_after_s`, it bounds the time to detect isolation."""
REFRESH_FIRST_S: Final = 2.0
"""First member lookup interval after joining, while the DHT is still starting. It then doubles."""
REFRESH_EVERY_S: Final = 120.0
"""The maximum lookup interval. Each interval has 20% jitter."""
MEMBER_LIFETIME_S: Final = 300.0
"""How long joining peers keep dialling a crashed node."""
ADDRESSES_MAX: Final = 16
"""Addresses per member record."""
COUNT_ALONE_S: Final = 2.0
"""The count interval while there are no peers, so that an inbound peer is greeted quickly."""
GREETED_MAX: Final = 16
"""Inbound peers to greet while no other peer is known."""
MEMBERS_DIALLED_MAX: Final = 32
"""Outbound connections to members; enough to keep the graph connected."""
MEMBERS_TO_REMEMBER: Final = 8
"""With fewer known members, each new connection triggers a lookup: we may stop before the next."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberRecord:
    """A member's announcement in the DHT."""

    addresses: Annotated[tuple[Annotated[str, Size(1, 256)], ...], Size(0, ADDRESSES_MAX)]
    start: Start | None = None
    """Identifies this incarnation; see protocols.duplicate."""


class Joining:
    """Service that joins the swarm. Survives restarts of its task."""

    name = "joining"

    def __init__(self, node: Node) -> None:
        self._node = node
        self._members_known = 0
        self._overlays = overlay_interfaces()
        self._in_run: dict[PeerID, bool] = {}
        """For each peer that responded in this dial round, whether it knows a record of the run."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Join, then monitor connectivity until cancelled."""
        task_status.started()
        node = self._node
        if node.membership.first:
            node.lifecycle.joined("starting without other members")
        if node.membership.first or founder_of(node.membership.named) != node.peer_id:
            node.founding_known.set()
        elif node.membership.was_with_others:
            log.info("restarts the run only if none of the known peers is still in it")
        if not node.membership.first and not node.membership.targets(node.peer_id):
            log.warning(
                "this run had other members, but their addresses are unknown: waiting to be"
                " dialled; --bootstrap ADDRESS reaches one, --new-swarm restarts the run"
            )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._count_peers)
            nursery.start_soon(self._redial_when_asked)
            if not node.membership.first:
                await self._join()
            nursery.start_soon(self._refresh_members)

    async def drain(self, deadline_s: float) -> None:
        """Withdraw our address, so that peers stop dialling it."""
        with trio.move_on_after(min(deadline_s, 2.0)):
            await self._node.directory.withdraw(self._key)

    def status(self) -> dict[str, Any]:
        """Return the dialled addresses and the reasons for any failures."""
        now_s = trio.current_time()
        return {
            "members_known": self._members_known,
            "founder": str(founder)
            if (founder := founder_of(self._node.membership.named))
            else None,
            "dialled": [
                {
                    "address": dialled.address,
                    "ok": dialled.ok,
                    "reason": dialled.reason or None,
                    "seconds_ago": round(now_s - dialled.at_s, 1),
                }
                for dialled in self._node.dialled.values()
            ],
        }

    @property
    def _key(self) -> str:
        return f"{self._node.membership.run_id}/members"

    async def _join(self) -> None:
        """Dial until a peer has responded and the run is known, or this node is to initialize it."""
        node = self._node
        failures = 0
        while True:
            is_in = await self._dial_all()
            if not node.founding_known.is_set():
                self._decide_founding()
            if node.membership.first or (is_in and node.founding_known.is_set()):
                return
            failures += 1
            with trio.move_on_after(backoff_s(failures, node.rng)):
                await node.lifecycle.redial.wait()

    def _decide_founding(self) -> None:
        """After a dial round, decide whether to initialize the run, defer to others, or retry."""
        node = self._node
        membership = node.membership
        decision = founding(
            node.peer_id,
            membership.named,
            self._in_run,
            was_with_others=membership.was_with_others,
        )
        if decision is Founding.WAIT:
            return
        if decision is Founding.BEGIN:
            membership.first = True
            node.lifecycle.joined("starting the run: none of the known peers is in it")
        node.founding_known.set()

    async def _dial_all(self) -> bool:
        """Dial known peers, greet inbound ones; True if a member responded and the run is known."""
        node = self._node
        limiter = trio.CapacityLimiter(DIALS_AT_ONCE)
        self._in_run.clear()
        async with trio.open_nursery() as nursery:
            for address in node.membership.targets(node.peer_id):
                nursery.start_soon(self._dial, address, limiter)
            for peer in (await node.host.peers())[:GREETED_MAX]:
                nursery.start_soon(self._greet_incoming, peer, limiter)
        return node.run_known.is_set() and node.lifecycle.snapshot.state in (
            LifecycleState.SYNCING,
            LifecycleState.SERVING,
            LifecycleState.PAUSED,
        )

    async def _dial(self, address: str, limiter: trio.CapacityLimiter) -> None:
        """Dial one address and greet the peer. Failures are recorded in the status, never raised."""
        async with limiter:
            try:
                with trio.fail_after(DIAL_S):
                    peer = await self._node.host.connect(address)
                await self._greet(peer)
            except trio.TooSlowError:
                self._note(address, f"no answer within {DIAL_S:g} s")
            except PeerUnreachableError as error:
                self._note(address, error.reason)
            except ValueError as error:
                # An invite or a member record contained an invalid address.
                self._note(address, f"not an address: {error}")
            except CALL_FAILURES as error:
                self._note(address, str(error))
            else:
                self._note(address, "")
                self._node.membership.remember(address)

    async def _greet_incoming(self, peer: PeerID, limiter: trio.CapacityLimiter) -> None:
        """Greet an already connected peer. This has no effect if it is in another run or none."""
        async with limiter:
            with suppress(*CALL_FAILURES):
                await self._greet(peer)

    def _note(self, address: str, reason: str) -> None:
        before = self._node.dialled.get(address)
        if before is None or before.reason != reason:
            log.info("dialled: address=%s %s", address, f"failed: {reason}" if reason else "ok")
        self._node.dialled[address] = Dialled(
            address=address, ok=not reason, reason=reason, at_s=trio.current_time()
        )

    async def _greet(self, peer: PeerID) -> None:
        """Compare clocks with a peer, fetch the run if needed, and mark this node as joined."""
        node = self._node
        status = await compare_clocks(node, peer)
        self._in_run[peer] = bool(status.in_run)
        # Requesting the run also proves the peer's membership to us, and ours to it.
        reply = await self._ask_for_run(peer)
        if node.membership.spec is None:
            try:
                node.membership.learn(reply.canonical)
            except UnknownRunError as error:
                hint = "install the version of Murmura that the other members use"
                node.fatal = ConfigError(error.reason, hint)
                node.lifecycle.leave("this version of Murmura does not support the run")
                raise
            node.run_known.set()
        node.network.peer_connected()
        node.lifecycle.joined(f"peer {peer.short} answered")
        node.lifecycle.peers_counted(len(await node.host.peers()))

    async def _ask_for_run(self, peer: PeerID) -> RunReply:
        request = encode(RunRequest())
        answer = await self._node.caller.call(peer, RUN_SERVICE, request, deadline_s=ASK_S)
        self._node.introductions.made(peer, trio.current_time())
        return run_reply_untrusted(answer.message)

    async def _count_peers(self) -> None:
        """Report how many connections there are, for the isolation clock."""
        node = self._node
        lifecycle = self._node.lifecycle
        met: set[PeerID] = set()
        while True:
            connected = set(await node.host.peers())
            count = len(connected)
            lifecycle.peers_counted(count)
            is_new = bool(connected - met)
            if is_new and self._members_known < MEMBERS_TO_REMEMBER:
                node.duplicate.look_now.set()  # look up the new peer's addresses in the DHT
            met = connected
            state = lifecycle.snapshot.state
            if (count and state is LifecycleState.ISOLATED) or (
                is_new and state is LifecycleState.JOINING
            ):
                lifecycle.redial.set()  # a peer has connected to us
            await trio.sleep(COUNT_EVERY_S if count else COUNT_ALONE_S)

    async def _redial_when_asked(self) -> None:
        """Once isolated, redial with backoff, or when a peer connects, until no longer alone."""
        lifecycle = self._node.lifecycle
        failures = 0
        while True:
            await lifecycle.redial.wait()
            lifecycle.redial = trio.Event()
            if await self._dial_all():
                failures = 0
            elif lifecycle.snapshot.state is LifecycleState.ISOLATED:
                failures += 1
                with trio.move_on_after(backoff_s(failures, self._node.rng)):
                    await lifecycle.redial.wait()
                lifecycle.redial.set()

    async def _refresh_members(self) -> None:
        """Announce this node and discover members. The DHT client renews the announcement."""
        node = self._node
        announced: tuple[Sequence[str], int] = ((), 0)
        pause_s = REFRESH_FIRST_S
        while True:
            addresses = tuple(node.host.addresses())[:ADDRESSES_MAX]
            # Our addresses and, to the precision that matters, our start time.
            present = (addresses, round(node.start.at_s / SET_S))
            if addresses and present != announced:
                await self._announce(addresses)
                announced = present
            records = await node.directory.look_up(self._key)
            if self._has_duplicate(records):
                await self._announce(addresses)  # so that the duplicate sees us too
            self._members_known = len(records)
            self._overlays = overlay_interfaces()
            node.membership.note_members(
                self._way_to(addresses)
                for record in records
                if record.peer != node.peer_id and (addresses := _addresses_untrusted(record))
            )
            await self._meet(records)
            with trio.move_on_after(pause_s * node.rng.uniform(0.8, 1.2)) as pause:
                await node.duplicate.look_now.wait()
            node.duplicate.look_now = trio.Event()
            # After a requested check, check again soon: the cause may also have affected the DHT.
            pause_s = (
                min(2 * pause_s, REFRESH_EVERY_S) if pause.cancelled_caught else REFRESH_FIRST_S
            )

    async def _announce(self, addresses: tuple[str, ...]) -> None:
        node = self._node
        record = msgpack.packb(encode(MemberRecord(addresses=addresses, start=node.start)))
        await node.directory.announce(self._key, record, MEMBER_LIFETIME_S)

    def _has_duplicate(self, records: Iterable[DirectoryRecord]) -> bool:
        """Check the records signed with our key, and exit immediately if an older node wrote one.
        Draining would act under that node's identity.
        """
        node = self._node
        for record in records:
            member = _member_untrusted(record) if record.peer == node.peer_id else None
            if member is None or member.start is None:
                continue
            duplicate = judge(node.start, member.start, issued_s=record.issued_s)
            if duplicate is Duplicate.STAYS:
                node.fatal = IdentityTakenError(node.peer_id, node.paths.identity)
                node.lifecycle.leave("another node runs with this identity")
            elif duplicate is Duplicate.GOES:
                if node.duplicate.problem is None:
                    log.error("a newer node has the same identity")
                node.duplicate.seen()
                return True
        return False

    async def _meet(self, records: Any) -> None:
        """Connect to new members, up to a limit, and introduce this node to those already connected."""
        node = self._node
        connected = set(await node.host.peers())
        limiter = trio.CapacityLimiter(DIALS_AT_ONCE)
        known_to = node.introductions.known_to(connected)
        strangers = [r for r in records if r.peer not in connected and r.peer != node.peer_id]
        incoming = [r.peer for r in records if r.peer in connected - known_to]
        room = max(0, MEMBERS_DIALLED_MAX - len(connected))
        async with trio.open_nursery() as nursery:
            for record in strangers[:room]:
                if addresses := _addresses_untrusted(record):
                    ways = in_order_of_reach(
                        address.rpartition("/p2p/")[0] for address in addresses
                    )
                    node.network.remember(record.peer, ways)
                    nursery.start_soon(self._dial, self._way_to(addresses), limiter)
            for peer in incoming[:GREETED_MAX]:
                nursery.start_soon(self._introduce, peer, limiter)

    def _way_to(self, addresses: Sequence[str]) -> str:
        """Prefer an overlay network that we share: a member's first address is in its own home."""
        return way_to(on_overlay(addresses, self._overlays) or addresses)

    async def _introduce(self, peer: PeerID, limiter: trio.CapacityLimiter) -> None:
        """Prove our membership to a member, which relays only for known members."""
        async with limiter:
            with suppress(*CALL_FAILURES):
                await self._ask_for_run(peer)


def _addresses_untrusted(record: DirectoryRecord) -> tuple[str, ...]:
    """Return the addresses a member announced for itself; () when the record is malformed."""
    member = _member_untrusted(record)
    return member.addresses if member is not None else ()


def _member_untrusted(record: DirectoryRecord) -> MemberRecord | None:
    try:
        member = decode(MemberRecord, unpack_untrusted(record.value))
        if all(check_address(address) == record.peer for address in member.addresses):
            return member
    except (RemoteProtocolError, SchemaError, InviteError):
        pass
    log.info("malformed member record: peer=%s", record.peer)
    return None
