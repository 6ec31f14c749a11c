"""Keeps experts available when hosts fail or leave: the I/O shell of `protocols.moe.placement`.

Hosts send snapshots to keepers, and hand off their experts before leaving. An orphan is adopted from
its last host's newest signed snapshot. Data moves via `state` and is checked against the signed root.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, assert_never

import trio
from torch import Tensor

from murmura.moe.calls.peer import ExpertPeer
from murmura.moe.calls.rpcs import ACCUSE, PLACEMENT
from murmura.moe.calls.samples import Source
from murmura.moe.calls.server import Expert, build_expert
from murmura.moe.calls.withholding import Withholding
from murmura.moe.checks.accusing import Accusing
from murmura.moe.checks.probes import ExpertProbe, Prober
from murmura.moe.checks.spot_check import SpotChecker
from murmura.moe.placement.replicating import ReplicaPlacing
from murmura.moe.storage.disk import ExpertDisk, find_part, part_kept, part_of, snapshot_name
from murmura.moe.storage.losses import Losses
from murmura.moe.storage.released import drop_once_backed_up
from murmura.moe.storage.snapshots import ExpertSnapshots
from murmura.protocols.core import DrainWanted
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.events import (
    Adopt,
    Announce,
    AnswerHandOver,
    Create,
    Doubt,
    Drop,
    Effect,
    Event,
    Excluded,
    FindSnapshots,
    FoundFalse,
    GivenUp,
    HandedOver,
    HandOverOffered,
    HandOverTo,
    Hosted,
    HostFailed,
    HostRecordsSeen,
    Left,
    LookAgain,
    NewerGeneration,
    NodesSeen,
    OffersFound,
    Probed,
    ProbePeer,
    SnapshotKept,
    Suspected,
    TakeSnapshot,
)
from murmura.protocols.moe.membership import DISTRUST_S
from murmura.protocols.moe.messages import (
    Alive,
    HandOver,
    Keep,
    Kept,
    Message,
    Probe,
    ReplicaOver,
    ReplicaWanted,
    Seen,
    SnapshotOffer,
    Snapshots,
    SnapshotWanted,
    Taken,
    uid_untrusted,
)
from murmura.protocols.moe.placement import TICK_S, Placement
from murmura.protocols.moe.replicas import Replicas
from murmura.protocols.moe.safeguard import Safeguard
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.moe.uid import ExpertUID, Grid
from murmura.protocols.moe.view import HostRecord
from murmura.protocols.run import OptimizerSpec
from murmura.protocols.wire.replies import ErrorCode
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, CallError, Incoming, Refusal
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.driver import Driver
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.initial import StartMisfitError
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.snapshot import expected_specs
from murmura.swarm.runtime.state.transfer import Fetch, FetchedState, FetchError

log = logging.getLogger(__name__)


_ASK_S: Final = 5.0
_PROBE_S: Final = 3.0
_PROBES: Final = 2
_COPIES_MAX: Final = 16
"""Adoptions in flight, and likewise creations. Each may hold a copy of an expert in memory."""
_BACKUPS_MAX: Final = 4
"""Each occupies one of the few streams to its keeper, which our own fetches and calls need too."""
_SEARCHES_MAX: Final = 8
"""More would wait for a stream until their deadline, and their keepers would seem silent."""
_BACKUP_BYTES_PER_S_MIN: Final = 256 * 1024
_KEEP_S: Final = 30.0
"""Time allowed for a keeper to fetch a snapshot, or a successor to fetch and build the expert."""


@dataclass(slots=True)
class _Offered:
    """A pending handoff of an expert from another node."""

    over: trio.Event
    epoch: int = 0
    """The generation in which we will host it, or 0 if it is declined."""


async def _no_state(uid: ExpertUID) -> None:
    """The `initial` of a run that starts from scratch."""


async def _in_turn(
    limit: trio.CapacityLimiter, work: Callable[..., Awaitable[None]], *args: Any
) -> None:
    async with limit:
        await work(*args)


class ExpertPlacing:
    """Manages the lifecycle of one node's experts.

    Args:
      peer: Hosts and announces the experts.
      make: Builds an expert with its initial weights. Called on the compute thread.
      row: Shape of one input row of an expert.
      capacity: Maximum number of experts to host.
      left: Called once this node holds nothing.
      initial: Returns an expert's starting state (None: initial weights). May raise StartMisfitError.
      saves_memory: Keep snapshots on disk, and create no more than an even share of the experts.
      needs_all: See `Safeguard`.
      probe: Calls an expert for an audit; by default, through the `expert` service in float32.
    """

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        peer: ExpertPeer,
        *,
        spec: MoeSpec,
        grids: Sequence[Grid],
        make: Callable[[ExpertUID], Any],
        optimizer: OptimizerSpec,
        row: Sequence[int],
        capacity: int,
        device: str = "cpu",
        left: Callable[[], None],
        initial: Callable[[ExpertUID], Awaitable[Mapping[str, Tensor] | None]] = _no_state,
        saves_memory: bool = False,
        needs_all: bool = False,
        probe: Prober | None = None,
    ) -> None:
        self._context = context
        self._caller: Caller = resources.caller
        self._compute: ComputeThread = resources.compute
        self._codec: ComputeThread = resources.codec
        self._peer = peer
        self._grids = grids
        self._uids = tuple(uid for grid in grids for uid in grid.uids())
        self._known = frozenset(self._uids)
        self._make = make
        self._optimizer = optimizer
        self._device = device
        self._row = row
        self._left = left
        self._initial = initial
        self.core = Placement(
            context.me,
            self._uids,
            capacity,
            spec.keepers,
            spec.snapshot_every_s,
            context.rng,
            nodes_to_start=spec.nodes_to_start,
            starts_evenly=saves_memory,
            safeguard=Safeguard(needs_all=needs_all),
        )
        self.on_continued: Callable[[ExpertUID, SnapshotOffer | None, int], None] = lambda *_: None
        """Called with the source and version of an expert that starts here, except by a handover."""
        self._backups = trio.CapacityLimiter(_BACKUPS_MAX)
        self._searches = trio.CapacityLimiter(_SEARCHES_MAX)
        self._creations = trio.CapacityLimiter(_COPIES_MAX)
        self._adoptions = trio.CapacityLimiter(_COPIES_MAX)
        self._driver: Driver[Event] = Driver(
            handle=self._dispatch, wake_at_s=lambda: self.core.wake_at_s
        )
        spool = context.folder if saves_memory else None
        self.snapshots = ExpertSnapshots(
            context, peer.server, resources.compute, resources.codec, spool
        )
        self.snapshots.keeps_released = spec.keepers > 0
        self._handing: dict[ExpertUID, _Offered] = {}
        self.losses = Losses(context.checkpoints)
        self._backed_up: dict[ExpertUID, int] = {}
        """The last version of each hosted expert that another node has."""
        self._disk = ExpertDisk(context, resources.codec, self._known, spool)
        self.replicas = ReplicaPlacing(
            Replicas(context.me, spec.replicas, spec.popular, spec.replicas_average_s),
            self,
            peer,
            caller=resources.caller,
            compute=resources.compute,
        )
        self.accusing = Accusing(context, resources.caller, self.core.membership, self._exclude)
        probe = probe or ExpertProbe(resources, row[-1])
        self.spot_checker = SpotChecker(self, peer, resources, probe, row[-1])
        self.withholding = Withholding(lambda: self.snapshots.kept, self._found_false)
        peer.server.is_suspended = lambda: self.core.is_excluded
        peer.network.samples = self.spot_checker.samples
        peer.network.on_answer = lambda of, x: self.withholding.responded(of.uid, of.peer)
        peer.network.on_absent = self.withholding.absent
        self.expected: dict[str, TensorSpec] = {}
        """Tensor specs of an expert's state. Available once `run` has started."""
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Participate until cancelled."""
        self.expected = await self._compute.run_own(self._template)
        if self._context.was_alone():
            self.core.safeguard.never_saved = await self._disk.never_saved()
        restored = await self._disk.restore(self.expected)
        for uid, held in restored.held.items():
            self.snapshots.shelve(uid, held)
        self.core.restore(trio.current_time(), restored.seen, self.snapshots.kept)
        own = self.snapshots.formerly_own
        if restored.held:
            others = len(restored.held) - len(own)
            log.info("found experts on disk: own=%d of_others=%d", len(own), others)
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            for uid, offer in own.items():
                nursery.start_soon(self._note_left_behind, uid, offer)
            nursery.start_soon(
                self._disk.run, lambda: self.snapshots.writable(self.expected), self.core
            )
            for effect in self.core.start(trio.current_time()):
                self._perform(effect)
            await nursery.start(self.replicas.run)
            nursery.start_soon(self.accusing.run)
            nursery.start_soon(self.spot_checker.run)
            task_status.started()
            await self._driver.run()

    @property
    def is_running(self) -> bool:
        return self._nursery is not None

    def wire(self) -> Mapping[str, Endpoint]:
        return PLACEMENT.serve(self.answer) | ACCUSE.serve(self.accusing.answer)

    # --- events from the mode ---

    def nodes_seen(self, capacities: Mapping[PeerID, int]) -> None:
        """Record the run's nodes and how many experts each can host."""
        self._driver.feed(NodesSeen(trio.current_time(), capacities))

    def looked(self) -> None:
        """Handle a completed DHT lookup."""
        view = self._peer.view
        now_s = trio.current_time()
        if not view.complete(self._grids):
            return
        host_records = {}
        for uid in self._uids:
            found = [
                host_record
                for host_record in view.host_records(uid, now_s)
                if host_record.peer != self._context.me
            ]
            if found:
                host_records[uid] = found
        self._driver.feed(HostRecordsSeen(now_s, host_records))
        self.replicas.rightful_seen(host_records)

    def suspect(self, peer: PeerID) -> None:
        """Report that a host was unreachable."""
        if peer != self._context.me:
            self._driver.feed(Suspected(trio.current_time(), peer))

    def _found_false(self, peer: PeerID) -> None:
        """Temporarily exclude a host that withholds its experts, and adopt them."""
        now_s = trio.current_time()
        self._peer.view.distrust(peer, now_s + DISTRUST_S)
        self._driver.feed(FoundFalse(now_s, peer))
        self.looked()

    def _exclude(self, peer: PeerID, until_s: float) -> None:
        """Take the experts from a faulty host, unless they are final."""
        if self._peer.server.is_final:
            return
        self.snapshots.roll_back(peer, self.spot_checker.standing.sound_until_s(peer))
        self._peer.view.distrust(peer, until_s)
        self._driver.feed(Excluded(trio.current_time(), peer, until_s))
        self.looked()

    def newer(self, uid: ExpertUID, generation: int) -> None:
        """A caller knows a newer generation than ours."""
        if uid in self.replicas.core.serving:
            self._peer.search.look_again(uid)
        self._driver.feed(NewerGeneration(trio.current_time(), uid, generation))

    def give_up(self, uids: Sequence[ExpertUID]) -> None:
        for uid in uids:
            self._driver.feed(GivenUp(trio.current_time(), uid))

    def drain(self) -> None:
        """Hand off all experts, then call `left`."""
        self.replicas.drain()
        self._driver.feed(DrainWanted(trio.current_time()))

    # --- state served to peers ---

    def find_part(self, name: str) -> Part | None:
        """Return a hosted expert's state as it is now, for an export."""
        return find_part(self._peer.server.hosted, name)

    @property
    def kept(self) -> Mapping[ExpertUID, SnapshotOffer]:
        """The snapshots that we back up for other hosts."""
        return self.snapshots.kept

    # --- events and effects ---

    def _dispatch(self, event: Event) -> None:
        before = self.core.to_take_back
        for effect in self.core.handle(event):
            self._perform(effect)
        if before and not self.core.to_take_back:
            log.info("own experts restored: taken_back=%d", self.core.taken_back)

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Create(uid, generation, lost):
                if lost:
                    log.error("expert lost, reinitializing it: expert=%s", uid)
                self._start(_in_turn, self._creations, self._create, uid, generation)
            case FindSnapshots(uid, nodes):
                self._start(_in_turn, self._searches, self._find_snapshots, uid, nodes)
            case Adopt(uid, generation, offer, donors):
                self._start(_in_turn, self._adoptions, self._adopt, uid, generation, offer, donors)
            case AnswerHandOver(uid):
                self._answer_hand_over(uid, generation=0)
            case Drop(uid, reason):
                log.info("expert dropped: expert=%s reason=%s", uid, reason)
                expert = self._peer.server.experts.get(uid)
                self._peer.server.remove(uid)
                superseded = reason == "superseded"
                self.snapshots.gave_up(uid, keep=superseded)
                if not superseded:
                    ask = partial(self.ask, message=SnapshotWanted(str(uid)), deadline_s=_ASK_S)
                    self._start(drop_once_backed_up, uid, self.core, self.snapshots, ask)
                if expert is not None and superseded and expert.hosted.version:
                    self.snapshots.superseded(expert)
                    self._start(self._note_superseded, expert, self._backed_up.get(uid, 0))
            case TakeSnapshot(uid, generation, keepers):
                self._start(_in_turn, self._backups, self._take_snapshot, uid, generation, keepers)
            case HandOverTo(uid, generation, peer):
                self._start(self._hand_over, uid, generation, peer)
            case ProbePeer(peer):
                self._start(self._probe, peer)
            case LookAgain(uid):
                self._peer.search.look_again(uid)
            case Doubt(peer):
                log.info("host is down: peer=%s", peer)
                self._peer.view.doubt(peer)
                self.looked()
            case Announce():
                self.announce()
            case Left():
                self._start(self._leave)
            case _:
                assert_never(effect)

    def _start(self, fn: Callable[..., Awaitable[Any]], *args: Any) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(fn, *args)

    # --- hosting ---

    def status(self) -> tuple[Mapping[ExpertUID, int], Mapping[PeerID, int], int]:
        """See moe.placement.replicating.Copies."""
        return self.core.hosting, self.core.spare(), self.core.free

    def announce(self) -> None:
        """Announce our experts and their replicas."""
        hosted = self.core.hosting
        named = {uid: peers for uid, peers in self.replicas.named.items() if uid in hosted}
        self._peer.view.own(self._context.me, hosted, named)
        self._peer.announcer.announce(hosted, named)

    async def _host(
        self,
        uid: ExpertUID,
        generation: int,
        state: Mapping[str, Tensor] | None,
        source: SnapshotOffer | None = None,
    ) -> None:
        """Build and serve an expert, and notify the core."""
        expert = await self._compute.run_own(self.build, uid, generation, state)
        await self._note_replaced(uid, generation, expert.hosted.version)
        self._backed_up[uid] = expert.hosted.version
        if uid not in self._handing:
            self.on_continued(uid, source, expert.hosted.version)
        self.replicas.hosted(uid)
        self._peer.server.put(expert)
        log.info(
            "expert hosted: expert=%s epoch=%d version=%d", uid, generation, expert.hosted.version
        )
        self._driver.feed(Hosted(trio.current_time(), uid, generation))
        self._answer_hand_over(
            uid, generation=generation if uid in self._peer.server.experts else 0
        )

    async def _note_superseded(self, expert: Expert, backed_up: int) -> None:
        uid = expert.uid
        await self.snapshots.last_kept(uid)
        while uid not in self.core.own and self.core.protects(uid, trio.current_time()):  # noqa: ASYNC110
            await trio.sleep(TICK_S)  # it may be taken back
        if uid not in self.core.own:
            part = part_of(expert)
            await self.losses.note(uid, part, self._compute, steps=part.version - backed_up)

    async def _note_replaced(self, uid: ExpertUID, generation: int, version: int) -> None:
        """The run continues from this state. Call before it replaces the snapshot that is kept here."""
        held = self.snapshots.held(uid)
        if held is not None and held.offer.epoch != generation:
            part = part_kept(uid, held, self.expected)
            await self.losses.note(uid, part, self._codec, steps=part.version - version)

    async def _note_left_behind(self, uid: ExpertUID, ours: SnapshotOffer) -> None:
        """Compare a restored copy that is not taken back with its host's.

        Only on the expert's keepers would a new snapshot replace that copy and reveal the loss.
        """
        while self.snapshots.kept.get(uid) == ours and uid not in self.core.hosting:
            hosts = self._hosts(uid)
            if hosts and not self.core.protects(uid, trio.current_time()):
                answer = await self.ask(hosts[0].peer, SnapshotWanted(str(uid)), deadline_s=_ASK_S)
                theirs = answer.offer if isinstance(answer, Snapshots) else None
                if theirs is not None and theirs.epoch == hosts[0].epoch:
                    await self._note_replaced(uid, theirs.epoch, theirs.version)
                    return
            await trio.sleep(_ASK_S)

    async def _create(self, uid: ExpertUID, generation: int) -> None:
        """Create an expert from its initial weights or from the run's starting checkpoint."""
        try:
            state = await self._initial(uid)
        except StartMisfitError as error:
            log.error("cannot initialize an expert: expert=%s reason=%s", uid, error)
            self._driver.feed(HostFailed(trio.current_time(), uid))
            return
        await self._host(uid, generation, state)

    def build(self, uid: ExpertUID, generation: int, state: Mapping[str, Tensor] | None) -> Expert:
        """Build an expert. On the compute thread."""
        expert = build_expert(
            uid,
            self._make(uid),
            self._optimizer,
            row=self._row,
            generation=generation,
            device=self._device,
        )
        if state is not None:
            expert.hosted.load(state)
        return expert

    def _template(self) -> dict[str, TensorSpec]:
        """Return the specs of an expert's state, which are the same for all experts of a run."""
        expert = self.build(self._uids[0], 1, None)
        return expected_specs(expert.hosted.state())

    async def _adopt(
        self, uid: ExpertUID, generation: int, offer: SnapshotOffer, donors: Sequence[PeerID]
    ) -> None:
        try:
            state = await self._state_of(uid, offer, donors)
        except (FetchError, RemoteProtocolError) as error:
            log.warning("cannot adopt an expert: expert=%s reason=%s", uid, error)
            self._driver.feed(HostFailed(trio.current_time(), uid))
            self._answer_hand_over(uid, generation=0)
            return
        await self._host(uid, generation, state, offer)

    async def _state_of(
        self, uid: ExpertUID, offer: SnapshotOffer, donors: Sequence[PeerID]
    ) -> Mapping[str, Tensor]:
        """Return a host-signed state, local or fetched. Raises FetchError, RemoteProtocolError."""
        kept = await self.snapshots.tensors(uid, offer.root, self.expected)
        if kept is not None:
            return kept
        problem: Exception = FetchError("no peer has a snapshot")
        for donor in donors:
            if donor != self._context.me:
                try:
                    return (await self.fetched(uid, offer, [donor])).tensors
                except (FetchError, RemoteProtocolError) as error:
                    problem = error
        raise problem

    async def fetched(
        self, uid: ExpertUID, offer: SnapshotOffer, donors: Sequence[PeerID]
    ) -> FetchedState:
        """Fetch a snapshot. Raises FetchError, RemoteProtocolError."""
        name = snapshot_name(uid, offer.epoch)
        fetch = Fetch(self._caller, self._codec, self.expected, part=name, version=offer.version)
        state = await fetch.run(donors)
        if state.root != offer.root:
            # No peer can be blamed: the signer may have signed a different state.
            raise FetchError("the state does not match its host's signature")
        return state

    # --- snapshots ---

    async def signed_snapshot(self, uid: ExpertUID) -> SnapshotOffer | None:
        """See moe.placement.replicating.Copies."""
        held = await self.snapshots.newest(uid)
        return held.offer if held is not None else None

    async def _take_snapshot(
        self, uid: ExpertUID, generation: int, keepers: Sequence[PeerID]
    ) -> None:
        held = await self.snapshots.newest(uid)
        if held is None or held.offer.epoch != generation:
            return
        count = 0
        leaving = list[PeerID]()
        deadline_s = _KEEP_S + held.snapshot.data.nbytes / _BACKUP_BYTES_PER_S_MIN
        for keeper in keepers:
            answer = await self._ask_unless_down(keeper, Keep(held.offer), deadline_s)
            if isinstance(answer, Kept) and answer.kept:
                count += 1
                self._backed_up[uid] = held.offer.version
                continue
            log.debug("backup not stored: expert=%s peer=%s", uid, keeper)
            if answer == "draining":
                leaving.append(keeper)
        self._driver.feed(SnapshotKept(trio.current_time(), uid, count, tuple(leaving)))

    async def _find_snapshots(self, uid: ExpertUID, nodes: Sequence[PeerID]) -> None:
        """Ask all nodes in parallel for their snapshots, ignoring those not signed by the host."""
        offers: list[tuple[PeerID, SnapshotOffer]] = []
        silent: list[PeerID] = []
        seen: list[tuple[PeerID, Seen]] = []

        async def ask(node: PeerID) -> None:
            answer = await self._ask_unless_down(node, SnapshotWanted(str(uid)), _ASK_S)
            if answer is None or isinstance(answer, str):
                silent.append(node)
            elif isinstance(answer, Snapshots):
                seen.extend((node, host) for host in answer.hosts)
                if answer.offer is None:
                    return
                if answer.offer.uid == str(uid) and self.snapshots.is_signed(answer.offer):
                    offers.append((node, answer.offer))
                else:
                    problem = RemoteProtocolError("offered a snapshot that its host did not sign")
                    self._context.guard.fault(node, problem)

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(ask, node)
        if kept := await self.snapshots.last_kept(uid):
            offers.append((self._context.me, kept))
        host = self.core.memories[uid].last_host
        if host and not (offers or silent) and self.core.membership.is_last_resort(host):
            log.warning("no backup predates the fault of a host: expert=%s peer=%s", uid, host)
            await ask(host)
        now_s = trio.current_time()
        self._driver.feed(OffersFound(now_s, uid, tuple(offers), tuple(silent), tuple(seen)))

    # --- leaving ---

    async def _leave(self) -> None:
        await self.replicas.told()
        await self._disk.write_hosts(self.core)  # record our experts' new hosts
        self._left()

    async def _hand_over(self, uid: ExpertUID, generation: int, peer: PeerID) -> None:
        expert = self._peer.server.experts.get(uid)
        if expert is None or expert.replica:
            self._driver.feed(HandedOver(trio.current_time(), uid, generation, taken=False))
            return
        expert.frozen = True
        held = await self.snapshots.newest(uid)
        answer = None
        if held is not None:
            answer = await self.ask(peer, HandOver(held.offer), deadline_s=_KEEP_S)
        taken = isinstance(answer, Taken) and answer.taken
        log.info("expert handed over: expert=%s peer=%s taken=%s", uid, peer, taken)
        expert.frozen = False
        successor = answer.epoch if taken and isinstance(answer, Taken) else 0
        is_leaving = answer == "draining"
        self._driver.feed(
            HandedOver(trio.current_time(), uid, generation, taken, successor, is_leaving)
        )

    async def _probe(self, peer: PeerID) -> None:
        alive = False
        for _ in range(_PROBES):
            answer = await self.ask(peer, Probe(), deadline_s=_PROBE_S)
            # A peer that is busy or draining is still alive.
            alive = isinstance(answer, Alive) or answer in ("busy", "draining")
            if alive:
                break
        self._driver.feed(Probed(trio.current_time(), peer, alive))

    async def _ask_unless_down(
        self, peer: PeerID, message: Message, deadline_s: float
    ) -> Message | ErrorCode | None:
        """For queued requests, which would otherwise time out one after another."""
        if peer in self.core.membership.down:
            return None
        return await self.ask(peer, message, deadline_s=deadline_s)

    async def ask(
        self, peer: PeerID, message: Message, *, deadline_s: float
    ) -> Message | ErrorCode | None:
        """Return the response, the code of a refusal, or None if there is neither."""
        try:
            return await PLACEMENT.ask(self._caller, peer, message, timeout_s=deadline_s)
        except CallError as error:
            log.debug("request refused: peer=%s code=%s", peer, error.code)
            return error.code
        except CALL_FAILURES:
            if not isinstance(message, Probe):
                self.suspect(peer)
        return None

    # --- request handlers ---

    @PLACEMENT.handler
    async def answer(self, incoming: Incoming, message: Message) -> Message:
        """Handle a call to the `experts` service. Raises Refusal, RemoteProtocolError."""
        match message:
            case Probe():
                return Alive()
            case SnapshotWanted():
                uid = uid_untrusted(message.uid)
                last = None
                # A host that was found false would take its expert back, as the further one.
                if incoming.peer not in self.core.membership.false_until_s:
                    is_exact = self.core.safeguard.needs_all
                    last = await self.snapshots.recent_offer(uid, is_exact=is_exact)
                return Snapshots(last, tuple(self.core.seen(uid)))
            case Keep(offer):
                return Kept(await self._keep(incoming.peer, offer))
            case ReplicaWanted(offer):
                uid = self._offer_untrusted(incoming.peer, offer)
                taken = await self.replicas.offered(incoming.peer, uid, offer)
                return Taken(taken)
            case ReplicaOver():
                self.replicas.released(incoming.peer, message)
                return Alive()
            case HandOver(offer):
                generation = await self._take_over(incoming.peer, offer)
                return Taken(generation > 0, generation)
            case _:
                raise RemoteProtocolError(f"{type(message).__name__} is not a request")

    def _offer_untrusted(self, peer: PeerID, offer: SnapshotOffer) -> ExpertUID:
        """Validate a host's offer of its own expert. Raises Refusal, RemoteProtocolError."""
        uid = uid_untrusted(offer.uid)
        if uid not in self._known:
            raise RemoteProtocolError("that expert is not part of this run")
        if offer.host != peer or not self.snapshots.is_signed(offer):
            raise RemoteProtocolError("an expert must be offered and signed by its host")
        return uid

    async def _keep(self, peer: PeerID, offer: SnapshotOffer) -> bool:
        """Fetch a snapshot and keep it, in place of an older one. Raises Refusal, RemoteProtocolError."""
        uid = self._offer_untrusted(peer, offer)
        if self.core.draining:
            raise Refusal("draining", "this node is leaving and cannot store backups")
        excluded = self.core.membership.excluded
        if self.core.protects(uid, trio.current_time()) or peer in excluded:
            return False
        hosts = self._hosts(uid)
        verdict = self.snapshots.judge(uid, offer, hosts)
        if verdict == "overtaken":
            for host_record in hosts[:1]:  # it may be dead while still in the DHT
                self.suspect(host_record.peer)
            raise Refusal("overtaken", "the DHT does not list you as that expert's host")
        if verdict != "fetch":
            return verdict == "kept"
        drawn = self.spot_checker.samples.take(Source(uid, peer, offer.epoch))
        try:
            state = await self.fetched(uid, offer, [peer])
        except (FetchError, RemoteProtocolError) as error:
            log.info("cannot fetch a snapshot: expert=%s reason=%s", uid, error)
            return False
        await self._note_replaced(uid, offer.epoch, offer.version)
        before = self.snapshots.held(uid)
        stored_s = self.snapshots.stored_s.get(uid)
        kept = await self.snapshots.keep(
            uid, offer, state.tensors, lambda: self._hosts(uid), lambda: peer in excluded
        )
        if kept and before is not None:
            self._start(self.spot_checker.renewed, uid, before, stored_s, drawn)
        return kept

    def _hosts(self, uid: ExpertUID) -> Sequence[HostRecord]:
        return self._peer.view.hosts(uid, trio.current_time())

    async def _take_over(self, peer: PeerID, offer: SnapshotOffer) -> int:
        """Return the generation in which we now host it, or 0. Raises Refusal, RemoteProtocolError."""
        uid = self._offer_untrusted(peer, offer)
        if self.core.draining:
            raise Refusal("draining", "this node is leaving and cannot host experts")
        if uid in self._handing:
            raise Refusal("busy", "that expert is being taken over", 1.0)
        offered = self._handing[uid] = _Offered(trio.Event())
        self._driver.feed(HandOverOffered(trio.current_time(), peer, offer, uid))
        await offered.over.wait()
        return offered.epoch

    def _answer_hand_over(self, uid: ExpertUID, *, generation: int) -> None:
        offered = self._handing.pop(uid, None)
        if offered is not None:
            offered.epoch = generation
            offered.over.set()
