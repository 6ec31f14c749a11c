"""Evidence against Byzantine peers in a verified run: ban them locally and notify all members.

Evidence is published on the run's topic. Peers that missed it request it from members later.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Annotated, Final, TypeAlias

import trio

from murmura.node.machine.banning import Banning
from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.member.bans import BANS_MAX
from murmura.protocols.network.records import run_key as key_of_run
from murmura.protocols.schema import Size
from murmura.protocols.status.services import KnownSection
from murmura.protocols.verification.evidence import EVIDENCE_BYTES_MAX, Proven, examine_untrusted
from murmura.protocols.wire.formats import EMPTY, plain
from murmura.protocols.wire.ports import Host
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming, Rates
from murmura.swarm.runtime.calls.endpoints import SHORT, TINY, Endpoints
from murmura.swarm.runtime.calls.rpc import Rpc

log = logging.getLogger(__name__)

EVIDENCE_SERVICE: Final = "evidence"
KEPT_MAX: Final = 256
"""Proofs kept in memory for peers that join later. The bans themselves are on disk."""
ANSWER_BYTES_MAX: Final = 48 * 1024
"""Size limit of one response, which holds the newest proofs."""
ASK_EVERY_S: Final = 300.0
_ALONE_S: Final = 2.0
"""A node that has just started has no peer to ask yet."""
ASKED_MAX: Final = 3
WEIGH_EVERY_S: Final = 10.0
STRANGER_BANS_MAX: Final = BANS_MAX // 2
"""Beyond this many bans, only judges are banned, since anyone can create other keys."""
_Proofs: TypeAlias = dict[bytes, tuple[bytes, Proven]]


@dataclass(frozen=True, slots=True)
class KnownEvidence:
    """The response to an evidence request."""

    evidence: Annotated[
        tuple[Annotated[bytes, Size(1, EVIDENCE_BYTES_MAX)], ...], Size(0, KEPT_MAX)
    ]


EVIDENCE: Final = Rpc(EVIDENCE_SERVICE, EMPTY, plain(KnownEvidence), timeout_s=10.0, limits=TINY)


class EvidenceService:
    """Collects and distributes the evidence of one run."""

    name = EVIDENCE_SERVICE
    judges: Callable[[], Collection[PeerID]] = staticmethod(tuple)
    """Return the known peers whose verdicts count. Set once the mode exists."""
    is_judge: Callable[[PeerID], bool] = staticmethod(lambda peer: False)
    """Tell whether the run's state makes a peer a judge, even if it is absent or banned."""

    def __init__(
        self,
        host: Host,
        caller: Caller,
        run: RunID,
        run_key: bytes | None,
        rates: Rates,
        banning: Banning,
        *,
        owns_caller: bool = False,
    ) -> None:
        self._owns_caller = owns_caller
        self._host = host
        self._caller = caller
        self._run = run
        self._topic = key_of_run(run, EVIDENCE_SERVICE)
        self._banning = banning
        self._known: _Proofs = {}
        """Keyed by hash, oldest first."""
        self._weighed: _Proofs = {}
        """Verdicts with too few judges, by hash. A peer that has just joined knows few judges."""
        self._publish, self._published = trio.open_memory_channel[bytes](KEPT_MAX)
        self._endpoints = Endpoints(
            host, run, run_key=run_key, guard=caller.guard, rates=rates, limits=SHORT
        )

    def found(self, raw: bytes) -> None:
        """Record and publish evidence that this node found."""
        try:
            is_news = self._take(raw)
        except RemoteProtocolError as error:
            log.error("this node's own evidence is invalid: %s", error.reason)
            return
        if is_news:
            try:
                self._publish.send_nowait(raw)
            except trio.WouldBlock:
                log.warning("evidence is not published: the queue is full")

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Receive, serve and request evidence until cancelled."""
        await self._endpoints.open(EVIDENCE.serve(self._answer))
        async with trio.open_nursery() as nursery:
            if self._owns_caller:
                await nursery.start(self._caller.run)
            nursery.start_soon(self._hear)
            nursery.start_soon(self._tell)
            nursery.start_soon(self._weigh_again)
            task_status.started()
            while True:
                peers = await self._host.peers()
                for peer in peers[:ASKED_MAX]:
                    await self._ask(peer)
                await trio.sleep(ASK_EVERY_S if peers else _ALONE_S)

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> KnownSection:
        return {"known": len(self._known)}

    async def _hear(self) -> None:
        async with self._host.subscribe(self._topic) as notices:
            async for notice in notices:
                self._take_from(notice.peer, notice.data)

    async def _tell(self) -> None:
        async for raw in self._published:
            await self._host.publish(self._topic, raw)

    async def _ask(self, peer: PeerID) -> None:
        """Fetch a member's evidence."""
        try:
            known = await EVIDENCE.ask(self._caller, peer, None)
        except CALL_FAILURES as error:
            log.debug("evidence request failed: peer=%s reason=%s", peer, error)
            return
        for raw in known.evidence:
            self._take_from(peer, raw)

    @EVIDENCE.handler
    async def _answer(self, incoming: Incoming, request: None) -> KnownEvidence:
        return KnownEvidence(tuple(self._newest()))

    def _newest(self) -> Iterator[bytes]:
        room = ANSWER_BYTES_MAX
        for raw, _ in reversed(self._ranked(self._known)):
            room -= len(raw) + 8
            if room < 0:
                return
            yield raw

    def _take_from(self, peer: PeerID, raw: bytes) -> None:
        try:
            with self._caller.guard.blaming(peer):
                self._take(raw)
        except RemoteProtocolError as error:
            log.debug("no evidence: peer=%s reason=%s", peer, error.reason)

    def _take(self, raw: bytes) -> bool:
        """Ban the accused if the proof suffices; False if not new. Raises RemoteProtocolError."""
        proven = examine_untrusted(raw, self._run, verify_signature)
        if proven.proof in self._known or proven.proof in self._weighed:
            return False
        voters = self._voters(proven.offender)
        is_news = self._weigh(raw, proven)
        return is_news or not proven.voters <= voters

    def _voters(self, offender: PeerID) -> frozenset[PeerID]:
        """Return the voters against a peer across all evidence, as each proof may list only some."""
        known = (*self._known.values(), *self._weighed.values())
        return frozenset().union(
            *(proven.voters for _, proven in known if proven.offender == offender)
        )

    def _weigh(self, raw: bytes, proven: Proven) -> bool:
        """Ban the accused if enough peers back the proof; True if that is new to this node."""
        # A node that has found few members yet must not take those few for the whole run.
        judges = {*self.judges(), *filter(self.is_judge, proven.members)}
        binds = proven.binds(judges, self._voters(proven.offender))
        if not binds or not self._has_room(proven):
            self._keep(self._weighed, raw, proven)
            return False
        self._weighed.pop(proven.proof, None)
        if self._adds_to_known(proven, judges):
            self._keep(self._known, raw, proven)
        if proven.offender == self._host.peer_id:
            problem = f"the others ban this node: there is evidence that it {proven.reason}"
            self._banning.problem = problem
            log.error("%s", problem)
            return False
        return self._banning.ban(proven.offender, proven.reason, proof=proven.proof)

    def _involves_judge(self, proven: Proven, judges: Collection[PeerID]) -> bool:
        """Tell whether a judge has signed it. Other evidence can be made in any quantity."""
        signers = proven.voters or (proven.offender,)
        return any(peer in judges or self.is_judge(peer) for peer in signers)

    def _has_room(self, proven: Proven) -> bool:
        matters = proven.offender == self._host.peer_id or self._involves_judge(
            proven, self.judges()
        )
        return matters or len(self._banning.live()) < STRANGER_BANS_MAX

    def _adds_to_known(self, proven: Proven, judges: Collection[PeerID]) -> bool:
        """Tell whether a joining node needs it: one contradiction suffices, or each judge's vote once."""
        known = [
            other.voters for _, other in self._known.values() if other.offender == proven.offender
        ]
        if not all(known):
            return False
        return not proven.voters or bool(proven.voters.intersection(judges).difference(*known))

    def _ranked(self, kept: _Proofs) -> list[tuple[bytes, Proven]]:
        """Return the proofs by rising importance: non-members' first, then by age."""
        judges = self.judges()
        return sorted(kept.values(), key=lambda entry: self._involves_judge(entry[1], judges))

    def _keep(self, kept: _Proofs, raw: bytes, proven: Proven) -> None:
        kept[proven.proof] = raw, proven
        if len(kept) > KEPT_MAX:
            _, least = self._ranked(kept)[0]
            del kept[least.proof]

    async def _weigh_again(self) -> None:
        while True:
            await trio.sleep(WEIGH_EVERY_S)
            for raw, proven in list(self._weighed.values()):
                self._weigh(raw, proven)
