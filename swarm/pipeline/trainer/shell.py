"""The trainer's shell: holds the tensors of microbatches in flight, and makes the calls that its core requests.

It forwards tensors as opaque bytes, so it needs no torch. In a `direct` run, most tensors bypass it: a stage keeps its
result, and the next stage is told where to fetch it.

A cancelled call must have no further effects. It may still be running when the next step starts, and its data belongs
to the previous step.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, TypeAlias
from weakref import WeakValueDictionary

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.calls import (
    ClaimCall,
    DirectCall,
    SettleCall,
    StageCall,
    WorkCall,
    WorkReply,
)
from murmura.protocols.pipeline.grants import Grant
from murmura.protocols.pipeline.progress import RATE_MIN, ProgressQuery, transfer_s, work_s_max
from murmura.protocols.pipeline.routing.trainer_events import (
    AskClaim,
    AskSettle,
    AskStage,
    CallAnswered,
    CallFailed,
    CancelCall,
    ClaimAnswered,
    ReleaseTensors,
    SettleAnswered,
    TrainerEvent,
)
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.steps.tally import Attempt, Settled
from murmura.protocols.pipeline.view import pack_ids, unpack_ids
from murmura.protocols.run import RunSpec
from murmura.protocols.wire.replies import ErrorCode, Hello
from murmura.swarm.inputs.data.sequences import Sampler, TokenBatch
from murmura.swarm.pipeline.checks.spot_check import Answered, SpotChecker
from murmura.swarm.pipeline.trainer.prefetch import Prefetch
from murmura.swarm.pipeline.transfer.direct import EncodedTensor
from murmura.swarm.pipeline.transfer.progress import while_progressing
from murmura.swarm.pipeline.transfer.rpcs import CLAIM, SETTLE, WORK
from murmura.swarm.pipeline.transfer.shapes import as_sent, input_spec, output_spec
from murmura.swarm.runtime.calls import (
    Answer,
    Caller,
    CallError,
    CallTimeoutError,
    Incoming,
    PeerUnreachableError,
    Refusal,
    StreamClosedError,
    WireTensor,
)
from murmura.swarm.runtime.calls.deadline import ProgressDeadline
from murmura.swarm.runtime.calls.rpc import ReplyT, Response, Rpc

log = logging.getLogger(__name__)

_QUESTION_S = 5.0
"""The timeout of `settle` and `claim`, which need no computation. A slower member is asked again."""
_FETCH_SHARE: Final = 0.4
"""The share of a call's timeout for fetches, so that a stage reports a lost neighbour before it times out itself."""
_FETCH_S_MAX: Final = 3600.0
"""The largest timeout that a `DirectCall` can carry."""
_TRANSFERS: Final = 3
"""Activations or gradients that one call sends and receives, at most."""
_STREAMS_MAX: Final = 10
"""Concurrent calls to one member. The other streams to it stay free for the tensors that these calls wait for."""
_APART_S: Final = 300.0
"""How long to relay the tensors of a member that its neighbours could not reach, as happens between two NATs."""

AnswerLocally: TypeAlias = Callable[[Incoming], Awaitable[Answer]]
Ask: TypeAlias = AskStage | AskSettle | AskClaim
Held: TypeAlias = EncodedTensor | PeerID
"""A tensor, or the member that holds it."""


class TrainerShell:
    """Executes the trainer core's effects.

    Args:
      answer_locally: Serves calls to this node's own stage, since a peer cannot dial itself.
      feed: Receives the outcome of each call as an event.
      unreachable: Called with each peer that could not be reached.
    """

    def __init__(
        self,
        run: RunSpec,
        me: PeerID,
        caller: Caller,
        *,
        answer_locally: AnswerLocally,
        feed: Callable[[TrainerEvent], None],
        unreachable: Callable[[PeerID], None],
    ) -> None:
        self.run = run
        self.dataset: Sampler | None = None
        self.prefetch: Prefetch | None = None
        """Waits for a step's batches. Without it, the dataset must have them all."""
        self.diverged = False
        """A stage has reported divergence since the last step."""
        self._me = me
        self._caller = caller
        self._answer_locally = answer_locally
        self._feed = feed
        self._unreachable = unreachable
        self._is_direct = pipeline_of(run).direct
        self.spot_checker: SpotChecker | None = None
        self._inputs: dict[tuple[int, int], Held] = {}
        self._gradients: dict[tuple[int, int], Held] = {}
        self._targets: dict[int, WireTensor] = {}
        self._pushed: dict[int, tuple[PeerID, Attempt]] = {}
        """By microbatch: the member to which its latest result is being pushed, and the attempt that may use it."""
        self._apart: dict[PeerID, float] = {}
        """The members whose tensors pass through this trainer, and until when."""
        self._streams: WeakValueDictionary[PeerID, trio.CapacityLimiter] = WeakValueDictionary()
        self._scopes: dict[int, trio.CancelScope] = {}

    @property
    def bytes_held(self) -> int:
        """Memory of the tensors kept for microbatches in flight."""
        encoded_tensors = [held for held in self._inputs.values() if isinstance(held, tuple)]
        encoded_tensors += [held for held in self._gradients.values() if isinstance(held, tuple)]
        tensors = (
            *self._targets.values(),
            *(tensor for encoded in encoded_tensors for tensor in encoded),
        )
        return sum(tensor.data.nbytes for tensor in tensors)

    def dataset_at(self, step: int) -> Sampler | None:
        """Return the dataset, if this node can read the step's batches without waiting."""
        return self.dataset if self.prefetch is None or self.prefetch.has(step) else None

    def perform(self, effect: Ask | CancelCall | ReleaseTensors, nursery: trio.Nursery) -> None:
        """Execute one effect: start a call, cancel one, or release tensors."""
        if isinstance(effect, CancelCall):
            scope = self._scopes.pop(effect.call, None)
            if scope is not None:
                scope.cancel()
        elif isinstance(effect, ReleaseTensors):
            self._release(effect.microbatch)
        else:
            scope = trio.CancelScope()
            self._scopes[effect.call] = scope
            nursery.start_soon(self._ask, effect, scope)

    def _release(self, microbatch: int | None) -> None:
        if microbatch is None:
            self._inputs.clear()
            self._gradients.clear()
            self._targets.clear()
            self._pushed.clear()
            return
        self._targets.pop(microbatch, None)
        for kept in (self._inputs, self._gradients):
            for key in [key for key in kept if key[0] == microbatch]:
                del kept[key]

    async def _ask(self, ask: Ask, scope: trio.CancelScope) -> None:
        """Make one call and report its outcome, unless it was cancelled."""
        with scope:
            if ask.call not in self._scopes:
                return  # cancelled before it started
            event = await self._outcome(ask)
            if self._scopes.pop(ask.call, None) is not None:
                self._feed(event)

    async def _outcome(self, ask: Ask) -> TrainerEvent:
        try:
            if isinstance(ask, AskStage):
                return await self._ask_stage(ask)
            if isinstance(ask, AskSettle):
                return await self._ask_settle(ask)
            return await self._ask_claim(ask)
        except CallError as error:
            return self._refused(ask, error.code, error.retry_after_s)
        except Refusal as refusal:
            return self._refused(ask, refusal.reply.code, refusal.reply.retry_after_s)
        except PeerUnreachableError:
            self._unreachable(ask.peer)
            return CallFailed(trio.current_time(), ask.call, "not-here", 1.0)
        except (CallTimeoutError, StreamClosedError, RemoteProtocolError) as error:
            log.info(
                "call lost: peer=%s microbatch=%s step=%d reason=%s",
                ask.peer,
                getattr(ask, "microbatch", "-"),
                ask.step,
                error,
            )
            return CallFailed(trio.current_time(), ask.call, None)

    def _refused(self, ask: Ask, code: ErrorCode, retry_after_s: float | None) -> CallFailed:
        self.diverged = self.diverged or code == "diverged"
        now_s = trio.current_time()
        if code in ("input-gone", "gradient-gone"):
            held = self._inputs if code == "input-gone" else self._gradients
            key = (ask.microbatch, ask.stage) if isinstance(ask, AskStage) else None
            giver = held.get(key) if key is not None else None
            if key is None or not isinstance(giver, PeerID):
                return CallFailed(now_s, ask.call, "failed", retry_after_s)  # it was sent from here
            if ask.call in self._scopes:
                del held[key]
            self._apart[giver] = now_s + _APART_S
        return CallFailed(now_s, ask.call, code, retry_after_s)

    async def _call(
        self,
        rpc: Rpc[StageCall, ReplyT],
        peer: PeerID,
        call: StageCall,
        tensors: tuple[WireTensor, ...],
        timeout_s: float,
        progress: ProgressDeadline | None = None,
    ) -> Response[ReplyT]:
        if peer != self._me:
            return await rpc.exchange(
                self._caller, peer, call, tensors, timeout_s=timeout_s, progress=progress
            )
        hello = Hello(run=self.run.phase_id, role="trainer")
        incoming = Incoming(peer, hello, rpc.request.encode(call), tensors)
        return rpc.response_untrusted(await self._answer_locally(incoming))

    # --- work ---

    async def _work(
        self,
        peer: PeerID,
        message: WorkCall | DirectCall,
        tensors: EncodedTensor,
        deadline_s: float,
        *,
        patient: bool = True,
    ) -> Response[WorkReply]:
        """Call a stage. Wait while its tensors travel and, if `patient`, while it computes."""
        if peer == self._me:
            return await self._call(WORK, peer, message, tensors, deadline_s)
        work = message.work if isinstance(message, DirectCall) else message
        # Buffers take an upload at once, so its progress cannot be seen until the stage has all of it.
        upload_s = sum(tensor.data.nbytes for tensor in tensors) / RATE_MIN
        upload_s = min(upload_s, self.run.deadlines.ceiling_s)
        stall_s = deadline_s + max(upload_s, _TRANSFERS * self._transfer_s(deadline_s))
        call = partial(self._call, WORK, peer, message, tensors, stall_s + work_s_max(self.run))
        query = ProgressQuery(step=work.step, microbatch=work.microbatch)
        async with self._streams.setdefault(peer, trio.CapacityLimiter(_STREAMS_MAX)):
            return await while_progressing(
                call, self._caller, peer, query, stall_s=stall_s, patient=patient
            )

    def _transfer_s(self, deadline_s: float) -> float:
        """Return the time added per transfer. Deadlines below the ceiling are measured, and include it."""
        return transfer_s(self.run) if deadline_s >= self.run.deadlines.ceiling_s else 0.0

    async def _ask_stage(self, ask: AskStage) -> CallAnswered:
        if self.prefetch is not None:
            await self.prefetch.ready(ask.step)
        lends = ask.count or ask.kind in ("forward", "evaluate") or self._is_direct
        needed = self._needed_for(ask)
        call = _work_call(ask, ask.grant if lends else None, self._length(ask))
        message: WorkCall | DirectCall = call
        leaves = False
        push_to = None
        if self._is_direct:
            input_at, gradient_at = (held if isinstance(held, PeerID) else None for held in needed)
            leaves = self._may_leave(ask)
            if leaves:
                push_to = ask.next_peer
            patience_s = _FETCH_SHARE * ask.deadline_s + self._transfer_s(ask.deadline_s)
            message = DirectCall(
                work=call,
                leaves=leaves,
                input_at=input_at,
                gradient_at=gradient_at,
                patience_s=min(patience_s, _FETCH_S_MAX),
                push_to=push_to,
                pushed=self._pushed.pop(ask.microbatch, None) == (ask.peer, ask.attempt),
            )
        sent = [tensor for held in needed if isinstance(held, tuple) for tensor in held]
        answer = await self._work(
            ask.peer, message, tuple(sent), ask.deadline_s, patient=ask.patient
        )
        reply = answer.message
        with self._caller.guard.blaming(ask.peer):
            left = leaves and not answer.tensors
            self._check_untrusted(call, reply, answer.tensors, left=left)
        if ask.call in self._scopes:
            self._keep(ask, ask.peer if left else tuple(answer.tensors))
            if left and reply.pushing and push_to is not None:
                following = Attempt(ask.attempt.generation, ask.attempt.number + 1)
                self._pushed[ask.microbatch] = push_to, following
            if self.spot_checker is not None and not left and not any(map(_is_elsewhere, needed)):
                self.spot_checker.note(
                    Answered(ask, tuple(sent), tuple(answer.tensors), call.length)
                )
        return CallAnswered(trio.current_time(), ask.call, reply.index, reply.counted, reply.loss)

    async def ask_again(self, ask: AskStage, sent: Sequence[WireTensor]) -> EncodedTensor:
        """Repeat a call at another replica, without counting it. Raises Refusal and CALL_FAILURES."""
        call = _work_call(ask, None, self._length(ask))
        answer = await self._work(ask.peer, call, tuple(sent), ask.deadline_s)
        return tuple(answer.tensors)

    async def compute(
        self, peer: PeerID, call: WorkCall, sent: EncodedTensor
    ) -> tuple[WorkReply, EncodedTensor]:
        """Make a call that belongs to no lease. Raises Refusal and CALL_FAILURES."""
        answer = await self._work(peer, call, sent, self.run.deadlines.ceiling_s)
        reply = answer.message
        with self._caller.guard.blaming(peer):
            self._check_untrusted(call, reply, answer.tensors, left=False)
        return reply, tuple(answer.tensors)

    async def validation_loss(self, step: int, route: Sequence[PeerID]) -> float:
        """Evaluate the parameters after `step` on one member per stage. Raises Refusal and CALL_FAILURES."""
        assert self.dataset is not None
        pipeline = pipeline_of(self.run)
        total = 0.0
        for index in range(pipeline.evaluation_microbatches):
            batch = self.dataset.held_out_batch(index)
            sent: EncodedTensor = (WireTensor(batch.spec, memoryview(batch.inputs)),)
            for stage, peer in enumerate(route):
                last = stage == len(route) - 1
                if last:
                    sent += (WireTensor(batch.spec, memoryview(batch.targets)),)
                call = WorkCall(
                    kind="evaluate" if last else "forward",
                    step=step + 1,
                    stage=stage,
                    microbatch=pipeline.microbatches + index,
                    count=False,
                    generation=0,
                    attempt=0,
                    length=batch.spec.shape[1] if self.run.has_examples else 0,
                )
                reply, sent = await self.compute(peer, call, sent)
            total += reply.loss or 0.0
        return total / pipeline.evaluation_microbatches

    def _may_leave(self, ask: AskStage) -> bool:
        """Return whether a stage should keep its result for the adjacent stage. Validation results are never kept."""
        held_out = ask.microbatch >= pipeline_of(self.run).microbatches
        if self.spot_checker is not None and self.spot_checker.looks_at(ask.step, ask.microbatch):
            return False
        return not held_out and self._apart.get(ask.peer, -math.inf) < trio.current_time()

    def _needed_for(self, ask: AskStage) -> tuple[Held, Held]:
        """Return a call's input and its second tensor: the output's gradient, the targets, or nothing."""
        key = (ask.microbatch, ask.stage)
        if ask.stage == 0 and key not in self._inputs:
            self._load(ask)
        if ask.kind == "forward":
            return self._inputs[key], ()
        if ask.kind == "backward":
            return self._inputs[key], self._gradients[key]
        if ask.microbatch not in self._targets:
            self._load(ask)
        return self._inputs[key], (self._targets[ask.microbatch],)

    def _batch(self, ask: AskStage) -> TokenBatch:
        """Validation microbatches are numbered after those for training."""
        assert self.dataset is not None
        per_step = pipeline_of(self.run).microbatches
        if ask.microbatch < per_step:
            return self.dataset.training_batch(ask.step - 1, ask.microbatch)
        return self.dataset.held_out_batch(ask.microbatch - per_step)

    def _length(self, ask: AskStage) -> int:
        return self._batch(ask).spec.shape[1] if self.run.has_examples else 0

    def _load(self, ask: AskStage) -> None:
        batch = self._batch(ask)
        self._inputs[ask.microbatch, 0] = (WireTensor(batch.spec, memoryview(batch.inputs)),)
        self._targets[ask.microbatch] = WireTensor(batch.spec, memoryview(batch.targets))

    def _check_untrusted(
        self,
        ask: WorkCall,
        reply: WorkReply,
        tensors: Sequence[WireTensor],
        *,
        left: bool,
    ) -> None:
        """Check a stage's reply.

        If `left`, the stage kept the result, so no tensors are expected. Raises RemoteProtocolError only.
        """
        wanted: tuple[TensorSpec, ...] = ()
        if ask.kind == "forward":
            wanted = as_sent(self.run, output_spec(self.run, ask.stage, 1, ask.length))
        elif ask.kind != "evaluate" and ask.stage > 0:
            wanted = as_sent(self.run, input_spec(self.run, ask.stage, 1, ask.length))
        if not left and tuple(tensor.spec for tensor in tensors) != wanted:
            raise RemoteProtocolError(f"{ask.kind} answered with unexpected tensors")
        if ask.kind in ("loss", "evaluate") and reply.loss is None:
            raise RemoteProtocolError(f"{ask.kind} answered without a loss")

    def _keep(self, ask: AskStage, made: Held) -> None:
        if ask.kind == "forward":
            self._inputs[ask.microbatch, ask.stage + 1] = made
        elif ask.kind != "evaluate" and ask.stage > 0:
            self._gradients[ask.microbatch, ask.stage - 1] = made

    # --- settle and claim ---

    async def _ask_settle(self, ask: AskSettle) -> SettleAnswered:
        call = SettleCall(
            step=ask.step,
            microbatch=ask.microbatch,
            attempt=ask.attempt.number,
            grant=ask.grant,
        )
        reply = (await self._call(SETTLE, ask.peer, call, (), _QUESTION_S)).message
        return SettleAnswered(trio.current_time(), ask.call, Settled(reply.settled), reply.index)

    async def _ask_claim(self, ask: AskClaim) -> ClaimAnswered:
        call = ClaimCall(step=ask.step, ids=pack_ids(ask.ids), grant=ask.grant)
        reply = (await self._call(CLAIM, ask.peer, call, (), _QUESTION_S)).message
        return ClaimAnswered(
            trio.current_time(),
            ask.call,
            unpack_ids(reply.counted),
            unpack_ids(reply.pending),
            reply.index,
        )


def _work_call(ask: AskStage, grant: Grant | None, length: int) -> WorkCall:
    return WorkCall(
        kind=ask.kind,
        step=ask.step,
        microbatch=ask.microbatch,
        stage=ask.stage,
        count=ask.count,
        generation=ask.attempt.generation,
        attempt=ask.attempt.number,
        grant=grant,
        length=length,
    )


def _is_elsewhere(held: Held) -> bool:
    return isinstance(held, PeerID)
