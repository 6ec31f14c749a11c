"""I/O shell for verified rounds: feeds the core, retains audit data and recomputes work.

exchange --commit, take, agreed--> Kept --> Audit --effects--> casts, recomputation, evidence
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, assert_never

import trio
from torch import Tensor

from murmura.protocols.averaging.events import FetchMean, StartExchange
from murmura.protocols.averaging.messages import Member
from murmura.protocols.core import Blame, Received, Send
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import Limits, TensorSpec
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.verification.audit import KEPT_MAX, Audit
from murmura.protocols.verification.events import (
    AuditEffect,
    AuditEvent,
    Check,
    Checked,
    ForgetPlace,
    Found,
    MeanAgreed,
    Outcome,
    RoundEntered,
)
from murmura.protocols.verification.evidence import Contradiction, encode_evidence
from murmura.protocols.verification.messages import (
    ChunkWanted,
    Commitment,
    Committed,
    Message,
    Summed,
    group_digest,
    place_of,
    sum_subject,
)
from murmura.protocols.verification.statements import SignedStatement, digest, is_signed, sign
from murmura.protocols.wire.ports import (
    PeerUnreachableError,
    Signer,
    StreamClosedError,
    VerifySignature,
)
from murmura.swarm.collective.verification.comparing import COMMITMENT, VERIFICATION, Comparing
from murmura.swarm.collective.verification.kept import HASH_BYTES, Kept
from murmura.swarm.collective.verification.signed import SignedPlaces
from murmura.swarm.runtime.averaging.commitments import NotCommittedError
from murmura.swarm.runtime.calls import CALL_FAILURES, Answer, Caller, Incoming, Refusal, WireTensor
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.driver import Driver
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.waiting import Changes

log = logging.getLogger(__name__)

MEMBERS_MIN: Final = 3
"""With two members it is impossible to tell which one is Byzantine."""
_NOT_BEGUN_S: Final = 15.0
"""How long a member's commitment waits for its exchange to start on this node."""
_COMMIT_SHARE: Final = 0.3
"""Fraction of an exchange's timeout allowed for all members to sign."""


class Verifier:
    """Implements `swarm.runtime.averaging.commitments.Committer`.

    Args:
      signed: This run's log of signed exchanges, which survives restarts.
      submitted: Returns the name of our vector's base state and its number of local steps.
      recompute: Returns a peer's submission after N steps from a named state, or None if that is gone.
      steps_min: Returns the local steps required in a vector of this version. Without a minimum,
        membership would cost a joining peer nothing.
      steps_max: Maximum number of local steps in one submission.
      proven: Called with serialized evidence.
      used: Returns the weights to apply to these members' work, given their claims.
      judges: Returns the known peers whose verdicts count.
      young: Returns whether no peer has a record of work yet.
      is_last: Returns whether the round of this version is the run's last.
    """

    def __init__(
        self,
        run: RunID,
        signer: Signer,
        verify: VerifySignature,
        caller: Caller,
        codec: ComputeThread,
        *,
        signed: Path,
        validators: int,
        steps_max: int,
        submitted: Callable[[], tuple[bytes, int]],
        recompute: Callable[[bytes, PeerID, int], Awaitable[Tensor | None]],
        proven: Callable[[bytes], None],
        judges: Callable[[], Collection[PeerID]] = tuple,
        steps_min: Callable[[int], float] = lambda version: 0.0,
        used: Callable[[Sequence[PeerID], Sequence[float]], Sequence[float]] = lambda _, said: said,
        young: Callable[[], bool] = lambda: False,
        is_last: Callable[[int], bool] = lambda version: False,
    ) -> None:
        self.core = Audit(run, signer, verify, validators=validators)
        self._run = run
        self._signer = signer
        self._verify = verify
        self._caller = caller
        self._signed = SignedPlaces(signed)
        self._steps_min = steps_min
        self._steps_max = steps_max
        self._submitted = submitted
        self._comparing = Comparing(signer.peer_id, caller, codec, recompute)
        self._proven = proven
        self._judges = judges
        self._used = used
        self._young = young
        self._is_last = is_last
        self._round_id = b""
        self._kept: dict[bytes, Kept] = {}
        self._begun = Changes()
        self._nursery: trio.Nursery | None = None
        self._driver: Driver[AuditEvent] = Driver(
            handle=self._dispatch, wake_at_s=lambda: self.core.wake_at_s
        )

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            await self._driver.run()

    def wire(self, limits: Limits) -> Mapping[str, Endpoint]:
        return VERIFICATION.serve(self.answer, limits_for=lambda peer: limits)

    def _dispatch(self, event: AuditEvent) -> None:
        for effect in self.core.handle(event):
            self._perform(effect)

    def _perform(self, effect: AuditEffect) -> None:
        match effect:
            case Send(peer, message):
                VERIFICATION.tell(self._caller, peer, message)
            case Blame(peer, reason):
                self._caller.guard.fault(peer, RemoteProtocolError(reason, peer))
            case Check():
                assert self._nursery is not None
                self._nursery.start_soon(self._check, effect)
            case Found(evidence):
                self._proven(encode_evidence(evidence))
            case ForgetPlace(place):
                if (kept := self._kept.pop(place, None)) is not None:
                    kept.age = KEPT_MAX  # a check may still be running
            case _:
                assert_never(effect)

    # --- before an exchange ---

    def weights(self, members: Sequence[Member]) -> Sequence[float]:
        return self._used([m.peer for m in members], [m.weight for m in members])

    async def commit(
        self,
        exchange: StartExchange,
        owned: Sequence[tuple[PeerID, slice]],
        hashes: Sequence[bytes],
        vector: Tensor,
    ) -> None:
        self._enter(exchange.round_id)
        for member in exchange.members:
            if member.peer in self.core.suspended and len(exchange.members) >= MEMBERS_MIN:
                raise NotCommittedError(member.peer, "is suspended: its work could not be audited")
        await self._note(place_of(exchange.round_id, exchange.exchange))
        kept = self._sign(exchange, owned, b"".join(hashes), vector)
        self._kept[kept.own.commitment.place] = kept
        self._begun.notify()
        deadline_s = _COMMIT_SHARE * exchange.deadline_s
        with trio.move_on_after(deadline_s):
            async with trio.open_nursery() as nursery:
                for peer in kept.missing():
                    nursery.start_soon(self._trade, kept, peer, deadline_s)
                await kept.settled.wait()
                nursery.cancel_scope.cancel()
        if kept.missing():
            raise NotCommittedError(
                kept.refused or kept.missing()[0], "has not signed what it will send"
            )

    def _enter(self, round_id: bytes) -> None:
        """Count a round once, however many attempts it takes."""
        if round_id == self._round_id:
            return
        self._round_id = round_id
        self._drop_unagreed(round_id)
        for kept in self._kept.values():
            kept.age += 1
        self._driver.feed(RoundEntered(trio.current_time()))

    async def _note(self, place: bytes) -> None:
        """Log to disk that we commit to this exchange. Raises NotCommittedError naming this node."""
        me = self._signer.peer_id
        try:
            is_new = await trio.to_thread.run_sync(self._signed.note, place)
        except OSError as error:
            log.error("cannot save this node's signed statements: %s", error)
            raise NotCommittedError(me, "cannot save its signed statements") from error
        if not is_new:
            raise NotCommittedError(me, "was in this exchange before it restarted")

    def _sign(
        self,
        exchange: StartExchange,
        owned: Sequence[tuple[PeerID, slice]],
        table: bytes,
        vector: Tensor,
    ) -> Kept:
        """Commit to a vector. Raises NotCommittedError, naming ourselves."""
        members = tuple(member.peer for member in exchange.members)
        base, steps = self._submitted()
        steps_min = self._steps_min(exchange.version)
        if steps < steps_min:
            raise NotCommittedError(self._signer.peer_id, "has trained too little")
        secret = secrets.token_bytes(32)
        commitment = Commitment(
            round_id=exchange.round_id,
            exchange=exchange.exchange,
            group=group_digest(members),
            steps=steps,
            chunks=digest(table),
            secret=digest(secret),
        )
        word = sign(self._signer, self._run, commitment.place, commitment.said)
        own = Committed(commitment, word.signature)
        said = [member.weight for member in exchange.members]
        kept = Kept(
            self._signer.peer_id,
            members,
            owned,
            base,
            own,
            secret,
            table,
            vector,
            said=said,
            weights=self.weights(exchange.members),
            steps_min=steps_min,
            last=self._is_last(exchange.version),
        )
        kept.commit(self._signer.peer_id, own, table)
        return kept

    def _drop_unagreed(self, round_id: bytes) -> None:
        """Drop the exchanges of earlier rounds that were not agreed on; they never will be."""
        self._kept = {
            place: kept
            for place, kept in self._kept.items()
            if kept.mean is not None or kept.own.commitment.round_id == round_id
        }

    async def _trade(self, kept: Kept, peer: PeerID, deadline_s: float) -> None:
        """Exchange commitments with a member."""
        try:
            answer = await COMMITMENT.exchange(
                self._caller, peer, kept.own, (_wire(kept.table),), timeout_s=deadline_s
            )
            with self._caller.guard.blaming(peer):
                self._take_commitment(kept, peer, answer.message, answer.tensors)
        except (PeerUnreachableError, StreamClosedError, RemoteProtocolError) as error:
            log.info("no commitment: peer=%s reason=%s", peer, error)
            kept.refuse(peer)
        except CALL_FAILURES as error:
            # It is in a later exchange or not yet in this one. Others report the peer that delays it.
            log.info("no commitment yet: peer=%s reason=%s", peer, error)

    def _take_commitment(
        self, kept: Kept, peer: PeerID, committed: Committed, tensors: Sequence[WireTensor]
    ) -> None:
        """Validate a member's signed commitment. Raises RemoteProtocolError."""
        ours, theirs = kept.own.commitment, committed.commitment
        if peer not in kept.members or (theirs.place, theirs.group) != (ours.place, ours.group):
            raise RemoteProtocolError("commits to another exchange")
        if not is_signed(committed.word, peer, self._run, ours.place, self._verify):
            raise RemoteProtocolError("commits without signing it")
        known = kept.committed.get(peer)
        if known is not None and known.word.said != theirs.said:
            found = Contradiction(peer, ours.place, known.word, committed.word)
            self._proven(encode_evidence(found))
        if known is not None:
            return
        spec = TensorSpec("uint8", (HASH_BYTES * len(kept.owned),))
        table = bytes(tensors[0].data) if tensors and tensors[0].spec == spec else b""
        weight = kept.said[kept.members.index(peer)]
        possible = 0 < weight <= max(1, theirs.steps)
        possible = possible and kept.steps_min <= theirs.steps <= self._steps_max
        if not possible or digest(table) != theirs.chunks:
            kept.refuse(peer)
            raise RemoteProtocolError("sent an invalid commitment")
        kept.commit(peer, committed, table)

    # --- during and after an exchange ---

    def take(
        self,
        exchange: StartExchange,
        peer: PeerID,
        chunk: int,
        found: bytes,
        data: Sequence[WireTensor],
    ) -> bool:
        kept = self._kept.get(place_of(exchange.round_id, exchange.exchange))
        if kept is None or found != kept.hash_of(peer, chunk):
            return False
        kept.received[peer, chunk] = data[0]
        return True

    def sign_sum(self, exchange: StartExchange, found: bytes) -> bytes:
        matter = sum_subject(place_of(exchange.round_id, exchange.exchange))
        return sign(self._signer, self._run, matter, found).signature

    def take_sum(
        self, exchange: StartExchange | FetchMean, peer: PeerID, found: bytes, signature: bytes
    ) -> bool:
        place = place_of(exchange.round_id, exchange.exchange)
        word = SignedStatement(found, signature)
        if not is_signed(word, peer, self._run, sum_subject(place), self._verify):
            return False
        kept = self._kept.get(place)
        if kept is None:
            return True
        if kept.members != tuple(member.peer for member in exchange.members):
            return False  # other members would have split the vector differently
        index = kept.members.index(peer)
        known = next((summed.word for summed in kept.sums if summed.member == index), None)
        if known is None:
            kept.sums.append(Summed(index, word))
        elif known.said != found:
            self._proven(encode_evidence(Contradiction(peer, sum_subject(place), known, word)))
        return True

    def agreed(self, round_id: bytes, exchange: int, mean: Tensor) -> None:
        self._enter(round_id)
        place = place_of(round_id, exchange)
        kept = self._kept.get(place)
        if kept is None or kept.missing() or len(kept.members) < MEMBERS_MIN:
            self._kept.pop(place, None)
            return
        kept.mean = mean
        committed = tuple(kept.committed[peer] for peer in kept.members)
        joiners = frozenset(index for index, weight in enumerate(kept.weights) if not weight)
        self._driver.feed(
            MeanAgreed(
                trio.current_time(),
                kept.members,
                committed,
                kept.secret,
                judges=len(self._judges()),
                joiners=joiners,
                sums=tuple(kept.sums),
                young=self._young(),
                last=kept.last,
            )
        )

    # --- request handlers ---

    @VERIFICATION.handler
    async def answer(self, incoming: Incoming, message: Message) -> Answer | None:
        """Handle one call or cast to the `verification` service."""
        match message:
            case Committed(commitment):
                kept = await self._kept_soon(commitment.place)
                self._take_commitment(kept, incoming.peer, message, incoming.tensors)
                return COMMITMENT.answer(kept.own, (_wire(kept.table),))
            case ChunkWanted():
                return VERIFICATION.answer(None, (self._chunk(message),))
            case _:
                self._driver.feed(Received(trio.current_time(), incoming.peer, message))
                return None

    async def _kept_soon(self, place: bytes) -> Kept:
        """Return an exchange, waiting briefly if it has not started here yet. Raises Refusal."""
        with trio.move_on_after(_NOT_BEGUN_S):
            while place not in self._kept:
                await self._begun.wait()
        if place not in self._kept:
            raise Refusal("not-here", "this peer is in no such exchange")
        return self._kept[place]

    def _chunk(self, wanted: ChunkWanted) -> WireTensor:
        kept = self._kept.get(wanted.place)
        known = kept is not None and wanted.member < len(kept.members)
        if kept is not None and known and wanted.chunk < len(kept.owned):
            found = kept.submitted(kept.members[wanted.member], wanted.chunk)
            if found is not None:
                return found
        raise Refusal("not-here", "this peer does not have that chunk")

    # --- recomputing ---

    async def _check(self, check: Check) -> None:
        kept = self._kept.get(check.place)
        outcome: tuple[Outcome, int] = ("unknown", 0)
        if kept is not None:
            outcome = await self._comparing.outcome(kept, check)
            log.info("recomputed: peer=%s outcome=%s", kept.members[check.member], outcome[0])
        now_s = trio.current_time()
        self._driver.feed(Checked(now_s, check.place, check.member, outcome[0], outcome[1]))


def _wire(table: bytes) -> WireTensor:
    return WireTensor(TensorSpec("uint8", (len(table),)), memoryview(table))
