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
from typing import Annotated, Final

import msgpack
import trio

from murmura.node.daemon.joining.replying import wait_to_be_dialled
from murmura.node.errors import ConfigError, IdentityTakenError
from murmura.node.machine.host.clock import SET_S
from murmura.node.machine.lifecycle.introductions import Introductions
from murmura.node.machine.machine import Machine
from murmura.node.machine.p2pd.addresses import in_order_of_reach
from murmura.node.machine.p2pd.dialling import dial_failure
from murmura.node.machine.p2pd.overlay import on_overlay, overlay_interfaces
from murmura.node.machine.timekeeping import compare_clocks
from murmura.node.services import backoff_s
from murmura.node.stored.run.membership import Membership, way_to
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.founding import Founding, founder_of, founding
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.member.duplicate import Duplicate, Start, judge
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.network.invite import InviteError, check_address
from murmura.protocols.run import UnknownRunError
from murmura.protocols.run.public import RunReply, RunRequest
from murmura.protocols.schema import SchemaError, Size, decode, encode
from murmura.protocols.status.services import JoiningSection
from murmura.protocols.wire.ports import DirectoryRecord, PeerUnreachableError
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming, Refusal
from murmura.swarm.runtime.public_rpcs import RUN
from murmura.swarm.runtime.waiting import GrowingPause

log = logging.getLogger(__name__)

DIAL_S: Final = 10.0
"""Timeout per address. Dials are concurrent, so an unreachable address costs only this."""
DIALS_AT_ONCE: Final = 8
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
    """Identifies this incarnation; see protocols.member.duplicate."""


@dataclass(slots=True, kw_only=True)
class Dialled:
    """The result of the last attempt to reach a bootstrap address."""

    address: str
    ok: bool
    reason: str
    """A human-readable failure reason; empty on success."""
    at_s: float
    """trio's clock."""


class Joining:
    """Service that joins the swarm. Survives restarts of its task."""

    name = "joining"

    def __init__(self, machine: Machine, membership: Membership, caller: Caller) -> None:
        self._machine = machine
        self._membership = membership
        self._caller = caller
        self.run_known = trio.Event()
        """Set once `membership.spec` is available, which triggers building the training services."""
        if membership.spec is not None:
            self.run_known.set()
        self.founding_known = trio.Event()
        """Set once it is known whether this node initializes the run (`membership.first`) or joins."""
        self.dialled: dict[str, Dialled] = {}
        """Keyed by address; bounded by the invite, the settings and the remembered peers."""
        self._introductions = Introductions()
        """The connected peers that know we are a member. Peers relay only for known members."""
        self._members_known = 0
        self._overlays = overlay_interfaces()
        self._in_run: dict[PeerID, bool] = {}
        """For each peer that responded in this dial round, whether it knows a record of the run."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Join, then monitor connectivity until cancelled."""
        machine = self._machine
        task_status.started()
        if self._membership.first:
            machine.lifecycle.joined("starting without other members")
        if self._membership.first or founder_of(self._membership.named) != machine.peer_id:
            self.founding_known.set()
        elif self._membership.was_with_others:
            log.info("restarts the run only if none of the known peers is still in it")
        has_contacts = self._membership.relay or self._membership.targets(machine.peer_id)
        if not self._membership.first and not has_contacts:
            log.warning(
                "this run had other members, but their addresses are unknown: waiting to be"
                " dialled; --bootstrap ADDRESS reaches one, --new-swarm restarts the run"
            )
        was_connected = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._count_peers, was_connected)
            nursery.start_soon(self._redial_when_asked)
            nursery.start_soon(wait_to_be_dialled, machine, self._membership, was_connected)
            if not self._membership.first:
                await self._join()
            nursery.start_soon(self._refresh_members)

    async def drain(self, deadline_s: float) -> None:
        """Withdraw our address, so that peers stop dialling it."""
        with trio.move_on_after(min(deadline_s, 2.0)):
            await self._machine.directory.withdraw(self._key)

    def status(self) -> JoiningSection:
        """Return the dialled addresses and the reasons for any failures."""
        now_s = trio.current_time()
        return {
            "members_known": self._members_known,
            "founder": str(founder) if (founder := founder_of(self._membership.named)) else None,
            "dialled": [
                {
                    "address": dialled.address,
                    "ok": dialled.ok,
                    "reason": dialled.reason or None,
                    "seconds_ago": round(now_s - dialled.at_s, 1),
                }
                for dialled in self.dialled.values()
            ],
        }

    @RUN.handler
    async def answer_run(self, incoming: Incoming, request: RunRequest) -> RunReply:
        """Serve the run file to a member or invite holder."""
        if self._introductions.is_new_to(incoming.peer, trio.current_time()):
            self._machine.duplicate.look()  # refreshes members and reintroduces us
        spec = self._membership.original
        if spec is None:
            raise Refusal("busy", "this node is still joining and has no run file yet", 2.0)
        return RunReply(canonical=spec.canonical_bytes())

    @property
    def _key(self) -> str:
        return f"{self._membership.run_id}/members"

    async def _join(self) -> None:
        """Dial until a peer has responded and the run is known, or this node is to initialize it."""
        machine = self._machine
        failures = 0
        while True:
            is_in = await self._dial_all()
            if not self.founding_known.is_set():
                self._decide_founding()
            if self._membership.first or (is_in and self.founding_known.is_set()):
                return
            failures += 1
            with trio.move_on_after(backoff_s(failures, machine.rng)):
                await machine.lifecycle.redial.wait()

    def _decide_founding(self) -> None:
        """After a dial round, decide whether to initialize the run, defer to others, or retry."""
        membership = self._membership
        decision = founding(
            self._machine.peer_id,
            membership.named,
            self._in_run,
            was_with_others=membership.was_with_others,
        )
        if decision is Founding.WAIT:
            return
        if decision is Founding.BEGIN:
            membership.first = True
            self._machine.lifecycle.joined("starting the run: none of the known peers is in it")
        self.founding_known.set()

    async def _dial_all(self) -> bool:
        """Dial known peers and greet inbound ones. Return whether dialling can stop for now.

        It can once a member has responded and the run is known. A paused node needs no response,
        because the lifecycle has it redial for as long as it is alone.
        """
        machine = self._machine
        limiter = trio.CapacityLimiter(DIALS_AT_ONCE)
        self._in_run.clear()
        async with trio.open_nursery() as nursery:
            for address in self._membership.targets(machine.peer_id):
                nursery.start_soon(self._dial, address, limiter)
            for peer in (await machine.host.peers())[:GREETED_MAX]:
                nursery.start_soon(self._greet_incoming, peer, limiter)
        return self.run_known.is_set() and machine.lifecycle.snapshot.state in (
            LifecycleState.SYNCING,
            LifecycleState.SERVING,
            LifecycleState.PAUSED,
        )

    async def _dial(self, address: str, limiter: trio.CapacityLimiter) -> None:
        """Dial one address and greet the peer. Failures are recorded in the status, never raised."""
        async with limiter:
            try:
                with trio.fail_after(DIAL_S):
                    peer = await self._machine.host.connect(address)
                await self.greet(peer)
            except trio.TooSlowError:
                self._note(address, f"no answer within {DIAL_S:g} s")
            except PeerUnreachableError as error:
                self._note(address, dial_failure(error.reason))
            except ValueError as error:
                # An invite or a member record contained an invalid address.
                self._note(address, f"not an address: {error}")
            except CALL_FAILURES as error:
                self._note(address, str(error))
            else:
                self._note(address, "")
                self._membership.remember(address)

    async def _greet_incoming(self, peer: PeerID, limiter: trio.CapacityLimiter) -> None:
        """Greet an already connected peer. This has no effect if it is in another run or none."""
        async with limiter:
            with suppress(*CALL_FAILURES):
                await self.greet(peer)

    def _note(self, address: str, reason: str) -> None:
        before = self.dialled.get(address)
        if before is None or before.reason != reason:
            log.info("dialled: address=%s %s", address, f"failed: {reason}" if reason else "ok")
        self.dialled[address] = Dialled(
            address=address, ok=not reason, reason=reason, at_s=trio.current_time()
        )

    async def greet(self, peer: PeerID) -> None:
        """Compare clocks with a peer, fetch the run if needed, and mark this node as joined."""
        machine = self._machine
        status = await compare_clocks(machine, self._caller, peer)
        self._in_run[peer] = bool(status.in_run)
        # Requesting the run also proves the peer's membership to us, and ours to it.
        reply = await self._ask_for_run(peer)
        if self._membership.spec is None:
            try:
                self._membership.learn(reply.canonical)
            except UnknownRunError as error:
                hint = "install the version of Murmura that the other members use"
                machine.fatal = ConfigError(error.reason, hint)
                machine.lifecycle.leave("this version of Murmura does not support the run")
                raise
            self.run_known.set()
        self._membership.confirm_join()
        machine.network.peer_connected()
        machine.lifecycle.joined(f"peer {peer.short} answered")
        machine.lifecycle.peers_counted(len(await machine.host.peers()))

    async def _ask_for_run(self, peer: PeerID) -> RunReply:
        reply = await RUN.ask(self._caller, peer, RunRequest())
        self._introductions.made(peer, trio.current_time())
        return reply

    async def _count_peers(self, was_connected: trio.Event) -> None:
        """Report how many connections there are, for the isolation clock."""
        lifecycle = self._machine.lifecycle
        met: set[PeerID] = set()
        came_in_pause = False
        while True:
            connected = set(await self._machine.host.peers())
            count = len(connected)
            lifecycle.peers_counted(count)
            if connected:
                was_connected.set()
            is_new = bool(connected - met)
            if is_new and self._members_known < MEMBERS_TO_REMEMBER:
                self._machine.duplicate.look_now.set()  # look up the new peer's addresses in the DHT
            met = connected
            state = lifecycle.snapshot.state
            is_ungreeted = is_new or came_in_pause
            came_in_pause = is_ungreeted and state is LifecycleState.PAUSED
            if (count and state is LifecycleState.ISOLATED) or (
                is_ungreeted and state is LifecycleState.JOINING
            ):
                lifecycle.redial.set()  # a peer has connected to us
            await trio.sleep(COUNT_EVERY_S if count else COUNT_ALONE_S)

    async def _redial_when_asked(self) -> None:
        """Once isolated, redial with backoff, or when a peer connects, until no longer alone."""
        lifecycle = self._machine.lifecycle
        failures = 0
        while True:
            await lifecycle.redial.wait()
            lifecycle.redial = trio.Event()
            if await self._dial_all():
                failures = 0
            elif lifecycle.snapshot.state is LifecycleState.ISOLATED:
                failures += 1
                with trio.move_on_after(backoff_s(failures, self._machine.rng)):
                    await lifecycle.redial.wait()
                lifecycle.redial.set()

    async def _refresh_members(self) -> None:
        """Announce this node and discover members. The DHT client renews the announcement."""
        machine = self._machine
        announced: tuple[Sequence[str], int] = ((), 0)
        pause = GrowingPause(first_s=REFRESH_FIRST_S, longest_s=REFRESH_EVERY_S)
        while True:
            addresses = tuple(machine.host.addresses())[:ADDRESSES_MAX]
            # Our addresses and, to the precision that matters, our start time.
            present = (addresses, round(machine.start.at_s / SET_S))
            if addresses and present != announced:
                await self._announce(addresses)
                announced = present
            records = await machine.directory.look_up(self._key)
            if self._has_duplicate(records):
                await self._announce(addresses)  # so that the duplicate sees us too
            self._members_known = len(records)
            self._overlays = overlay_interfaces()
            self._membership.note_members(
                self._way_to(addresses)
                for record in records
                if record.peer != machine.peer_id and (addresses := _addresses_untrusted(record))
            )
            await self._meet(records)
            with trio.move_on_after(pause.seconds * machine.rng.uniform(0.8, 1.2)) as timeout:
                await machine.duplicate.look_now.wait()
            machine.duplicate.look_now = trio.Event()
            if timeout.cancelled_caught:
                pause.double()
            else:  # the cause of a requested check may also have affected the DHT
                pause.reset()

    async def _announce(self, addresses: tuple[str, ...]) -> None:
        record = msgpack.packb(encode(MemberRecord(addresses=addresses, start=self._machine.start)))
        await self._machine.directory.announce(self._key, record, MEMBER_LIFETIME_S)

    def _has_duplicate(self, records: Iterable[DirectoryRecord]) -> bool:
        """Check the records signed with our key, and exit immediately if an older node wrote one.
        Draining would act under that node's identity.
        """
        machine = self._machine
        for record in records:
            member = _member_untrusted(record) if record.peer == machine.peer_id else None
            if member is None or member.start is None:
                continue
            duplicate = judge(machine.start, member.start, issued_s=record.issued_s)
            if duplicate is Duplicate.STAYS:
                machine.fatal = IdentityTakenError(machine.peer_id, machine.paths.identity)
                machine.lifecycle.leave("another node runs with this identity")
            elif duplicate is Duplicate.GOES:
                if machine.duplicate.problem is None:
                    log.error("a newer node has the same identity")
                machine.duplicate.seen()
                return True
        return False

    async def _meet(self, records: Sequence[DirectoryRecord]) -> None:
        """Connect to new members, up to a limit, and introduce this node to those already connected."""
        machine = self._machine
        connected = set(await machine.host.peers())
        limiter = trio.CapacityLimiter(DIALS_AT_ONCE)
        known_to = self._introductions.known_to(connected)
        strangers = [r for r in records if r.peer not in connected and r.peer != machine.peer_id]
        incoming = [r.peer for r in records if r.peer in connected - known_to]
        room = max(0, MEMBERS_DIALLED_MAX - len(connected))
        async with trio.open_nursery() as nursery:
            for record in strangers[:room]:
                if addresses := _addresses_untrusted(record):
                    ways = in_order_of_reach(
                        address.rpartition("/p2p/")[0] for address in addresses
                    )
                    machine.network.remember(record.peer, ways)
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
