"""Serves trainers' calls for one stage, under the rules of the tally.

The tally decides what counts, the stage computes it, and this module keeps the two consistent. A microbatch is marked
as counting before its computation is queued and until its result arrives, so its status is always known. Gradient resets
use the same queue as the work, so they cannot overtake it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final, assert_never

import trio
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.calls import (
    ClaimCall,
    DirectCall,
    FetchCall,
    Made,
    PushCall,
    SettleCall,
    StageCall,
    WorkCall,
    WorkReply,
)
from murmura.protocols.pipeline.consensus.member import Ledger
from murmura.protocols.pipeline.grants import Verifier
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.steps.tally import Attempt, Work
from murmura.protocols.pipeline.steps.tally import Refusal as TallyRefusal
from murmura.protocols.pipeline.view import ids_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.sequences import Sampler
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.stage.server import StageServer
from murmura.swarm.pipeline.stage.tally_host import TallyHost, bit_of
from murmura.swarm.pipeline.stage.throughput import PassTimes
from murmura.swarm.pipeline.stage.transcript import Transcript, named_tensors
from murmura.swarm.pipeline.transfer.boundary import Boundary, Outgoing
from murmura.swarm.pipeline.transfer.direct import DirectTransfer, EncodedTensor, Gathered, Needed
from murmura.swarm.pipeline.transfer.progress import WorkInProgress
from murmura.swarm.pipeline.transfer.rpcs import STAGE, WORK
from murmura.swarm.pipeline.transfer.shapes import (
    as_sent,
    has_length,
    input_spec,
    output_spec,
    target_spec,
)
from murmura.swarm.runtime.calls import Answer, Incoming, Refusal, WireTensor
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.errors import (
    BusyError,
    ClosedError,
    NonFiniteError,
    WrongStepError,
)
from murmura.swarm.runtime.tensors.wire import to_wire
from murmura.swarm.runtime.waiting import Changes

log = logging.getLogger(__name__)

STEP_WAIT_S: Final = 2.0
"""How long a call for the next step waits for the record that opens it, which is one round trip away."""


@dataclass(slots=True)
class HostCounters:
    """The calls that a node has served since it started, across all stages, for status reports."""

    served: int = 0
    refused: int = 0
    counted: int = 0


class StageHost(TallyHost):
    """One hosted stage and its calls.

    Args:
      direct_transfer: Exchanges tensors with adjacent stages.
      changed: Called when the tally has grown, or with True when the gradient has become unusable.
      refuses_work: Returns why the node currently accepts no work, or None.
      text: Returns the run's data, if this node has that of a step.
      transcript: Keeps the tensors of leased calls, in an audited run.
    """

    def __init__(
        self,
        run: RunSpec,
        stage: HostedStage,
        *,
        compute: ComputeThread,
        codec: ComputeThread,
        direct_transfer: DirectTransfer,
        counters: HostCounters,
        grants: Verifier,
        ledger: Callable[[], Ledger],
        changed: Callable[[bool], None],
        refuses_work: Callable[[], str | None],
        text: Callable[[int], Sampler | None],
        work: WorkInProgress | None = None,
        transcript: Transcript | None = None,
    ) -> None:
        super().__init__(grants, ledger)
        self.run = run
        self.stage = stage
        self.loaded = False
        """The state is that of a committed step."""
        self.committed_step = 0
        """The step of the state, once the queued steps are applied."""
        self.counters = counters
        self._codec = codec
        self._boundary = Boundary(run, codec)
        self._server = StageServer(stage, compute, self._boundary.off_device)
        self._direct_transfer = direct_transfer
        self._changed = changed
        self._refuses_work = refuses_work
        self._text = text
        self._transcript = transcript
        self._in_progress = work or WorkInProgress()
        self.diverged = ""
        """What overflowed in this step, or an empty string."""
        self._losses: dict[int, float] = {}
        self._step_opened = Changes()
        self._open_step = 0
        self._discarding = 0

    @property
    def microbatches_per_second(self) -> float:
        """This node's measured throughput at the stage; 0 until it is measured."""
        return self._server.pace.microbatches_per_second

    @property
    def pace(self) -> PassTimes:
        return self._server.pace

    def loss_sum(self) -> float:
        """Sum the losses of the microbatches in this step's gradient. It is 0 except at the last stage."""
        return sum(self._losses.get(index, 0.0) for index in ids_of(self._ledger().tally.counted))

    def open_step(self, step: int) -> None:
        """Accept calls for `step`, now that the parameters of `step` - 1 are in place."""
        follows = 0 < self._open_step == step - 1  # otherwise the cache may be of another stage
        self._direct_transfer.clear(except_step=step if follows else None)
        self._open_step = step
        self.diverged = ""
        self.trainers.clear()
        self._step_opened.notify()

    def begin_discard(self) -> None:
        """Stop counting until `discard` has reset the gradient, since anything counted earlier would be lost."""
        self._discarding += 1

    async def discard(self) -> None:
        """Reset the gradient, after the work that is already queued."""
        await self._server.exclusive(self.stage.reset_gradient)
        self._discarding -= 1

    @STAGE.handler
    async def answer(self, incoming: Incoming, call: StageCall) -> Answer:
        """Answer one call of the `stage` service. Raises Refusal and RemoteProtocolError."""
        try:
            reply = await self._answer(incoming.peer, call, incoming.tensors)
        except Refusal:
            self.counters.refused += 1
            raise
        self.counters.served += 1
        return reply

    async def _answer(
        self, peer: PeerID, call: StageCall, tensors: tuple[WireTensor, ...]
    ) -> Answer:
        match call:
            case WorkCall():
                return await self._tracked(peer, call, tensors, None)
            case DirectCall():
                return await self._tracked(peer, call.work, tensors, call)
            case FetchCall():
                self._tally_of(call.step)
                return await self._direct_transfer.give(peer, call)
            case PushCall():
                return await self._take_push(peer, call, tensors)
            case SettleCall() | ClaimCall():
                return self.answer_question(peer, call)
            case _:
                assert_never(call)

    async def _take_push(
        self, peer: PeerID, call: PushCall, tensors: tuple[WireTensor, ...]
    ) -> Answer:
        """Accept at most one tensor per leased microbatch, from an adjacent stage. Its values are checked when it is used."""
        work = call.work
        await self._wait_for_step(work.step)
        self._tally_of(work.step)
        self._require_grant(call.trainer, work.grant, work.step, bit_of(work.microbatch))
        sender = self._ledger().view.find(peer)
        adjacent = self.stage.stage + (-1 if work.kind == "forward" else 1)
        if sender is None or sender.stage != adjacent:
            raise Refusal("not-here", "only a member of the adjacent stage may push a tensor")
        length = pipeline_of(self.run).length_max
        largest = as_sent(
            self.run, output_spec(self.run, min(adjacent, self.stage.stage), 1, length)
        )
        if sum(tensor.data.nbytes for tensor in tensors) > sum(s.byte_count for s in largest):
            raise RemoteProtocolError("the pushed tensor is too large")
        self._direct_transfer.take(peer, call, tensors)
        return Answer()

    # --- work ---

    async def _tracked(
        self,
        peer: PeerID,
        call: WorkCall,
        tensors: tuple[WireTensor, ...],
        handed: DirectCall | None,
    ) -> Answer:
        refused = self._why_not_entitled(peer, call.grant, call.step, bit_of(call.microbatch))
        leased = refused is None and call.step == self._ledger().tally.step and self.loaded
        with self._in_progress.tracking(peer, call, leased=leased):
            return await self._work(peer, call, tensors, handed)

    async def _work(
        self,
        peer: PeerID,
        call: WorkCall,
        tensors: tuple[WireTensor, ...],
        handed: DirectCall | None,
    ) -> Answer:
        self._require(peer, call)
        await self._wait_for_step(call.step)
        self._require(peer, call)
        try:
            gathered = await self._gather(peer, tensors, handed)
        except Refusal:
            self._close_attempt(peer, call)
            raise
        try:
            inputs, received = await self._codec.run(self._inputs_untrusted, call, gathered)
        except RemoteProtocolError as error:
            self._close_attempt(peer, call)
            self._direct_transfer.blame(error, gathered)
            raise
        except (BusyError, ClosedError) as error:
            self._close_attempt(peer, call)
            raise _refusal(error) from error
        self._require(peer, call)  # check again: this node may have been moved meanwhile
        samples: list[Tensor] = []
        made: Made = "output" if call.kind in ("forward", "evaluate") else "gradient"
        if made == "output":
            reply, result = await self._pass_forward(peer, call, inputs)
        else:
            reply, result = await self._pass_backward(peer, call, inputs, samples.append)
        try:
            encoded = () if result is None else await self._boundary.pack(result)
        except ClosedError as error:
            raise _refusal(error) from error
        answer = self._answered(peer, handed, reply, made, encoded)
        if self._transcript and (
            samples or (call.kind == "forward" and self._is_leased(peer, call))
        ):
            with suppress(ClosedError):
                tensors_kept = named_tensors(received, encoded, tuple(map(to_wire, samples)))
                await self._codec.run_own(self._transcript.add, call, tensors_kept)
        return answer

    async def _gather(
        self, peer: PeerID, tensors: tuple[WireTensor, ...], handed: DirectCall | None
    ) -> Gathered:
        """Fetch the tensors that the trainer omitted, if it holds a lease."""
        if handed is None:
            return Gathered(tensors)
        work = handed.work
        self._require_grant(peer, work.grant, work.step, bit_of(work.microbatch))
        with self._in_progress.receiving(peer, work):
            gathered = await self._direct_transfer.gather(peer, handed, tensors)
        if self.run.has_examples:
            self._require_length(work, gathered)
        return gathered

    def _require_length(self, call: WorkCall, gathered: Gathered) -> None:
        """Refuse a fetched tensor of another length without blaming its sender, since the trainer may be at fault."""
        for what, fetched in gathered.fetched.items():
            stage = call.stage if what == "input" else call.stage + 1
            wanted = as_sent(self.run, input_spec(self.run, stage, 1, call.length))
            if tuple(tensor.spec for tensor in fetched.encoded) != wanted:
                raise Refusal(
                    "input-gone" if what == "input" else "gradient-gone",
                    "a neighbour's tensor does not have the length of this microbatch",
                )

    def _answered(
        self,
        peer: PeerID,
        handed: DirectCall | None,
        reply: WorkReply,
        made: Made,
        encoded: EncodedTensor,
    ) -> Answer:
        """Reply with the result, or cache it for the adjacent stage."""
        if not encoded:
            return WORK.answer(reply)
        transfer = self._direct_transfer
        if handed is None or not (
            handed.leaves and transfer.keep(peer, handed.work, made, encoded)
        ):
            return WORK.answer(reply, encoded)
        pushing = transfer.push(peer, handed, made, encoded)
        return WORK.answer(replace(reply, pushing=pushing))

    async def _wait_for_step(self, step: int) -> None:
        """Wait briefly if `step` is the next to open. Later steps would take too long."""
        with trio.move_on_after(STEP_WAIT_S):
            while step == self._open_step + 1:
                await self._step_opened.wait()

    def _require(self, peer: PeerID, call: WorkCall) -> None:
        """Raise Refusal unless this host can serve the call now. A refusal closes the attempt only if the caller holds a lease."""
        if call.count and call.step == self._ledger().tally.step:
            if call.grant is None or call.grant.generation != call.generation:
                raise Refusal("bad-request", "counting a microbatch requires a lease")
            self._require_grant(peer, call.grant, call.step, bit_of(call.microbatch))
        problem = self._why_not(call)
        if problem is not None:
            self._close_attempt(peer, call)
            raise problem

    def _why_not(self, call: WorkCall) -> Refusal | None:
        """Return a refusal that does not depend on the call's tensors, or None."""
        member = self._ledger().member
        if member is None or call.stage != member.stage:
            here = "no stage" if member is None or member.is_spare else f"stage {member.stage}"
            return Refusal("not-here", f"this node hosts {here}", 0.25)
        if not self.loaded or self.stage.stage != member.stage:
            return Refusal("not-here", "this node is not ready to serve its stage", 0.25)
        reason = self._refuses_work()
        if reason is not None:
            return Refusal("draining", reason)
        if (call.kind in ("loss", "evaluate")) != self.stage.is_last:
            return Refusal("bad-request", f"stage {call.stage} does not do {call.kind}")
        if not has_length(self.run, call.length):
            return Refusal("bad-request", f"this run has no sequences of length {call.length}")
        return None

    def _close_attempt(self, peer: PeerID, call: WorkCall) -> None:
        """Close a refused attempt, so that a later copy of the request cannot count. This requires a lease."""
        tally = self._ledger().tally
        if not call.count or call.step != tally.step:
            return
        bit = bit_of(call.microbatch)
        if self._why_not_entitled(peer, call.grant, call.step, bit) is None:
            tally.settle(call.microbatch, Attempt(call.generation, call.attempt))

    def _inputs_untrusted(
        self, call: WorkCall, gathered: Gathered
    ) -> tuple[tuple[Tensor, ...], list[EncodedTensor]]:
        """Check number, dtype, shape and finiteness of a call's tensors. Return them decoded and as received.

        Raises RemoteProtocolError only. It names the member that supplied a bad tensor, and no peer if the trainer sent it.
        """
        wanted: list[tuple[Needed, TensorSpec]] = [
            ("input", input_spec(self.run, call.stage, 1, call.length))
        ]
        if call.kind == "backward":
            wanted.append(("output gradient", output_spec(self.run, call.stage, 1, call.length)))
        elif call.kind != "forward":
            wanted.append(("targets", target_spec(self.run, 1, call.length)))
        counts = {what: len(as_sent(self.run, spec)) for what, spec in wanted}
        to_send = sum(counts[what] for what, _ in wanted if what not in gathered.fetched)
        if len(gathered.sent) != to_send:
            raise RemoteProtocolError(
                f"{call.kind} takes {to_send} tensors, not {len(gathered.sent)}"
            )
        sent = iter(gathered.sent)
        inputs = []
        received = []
        for what, spec in wanted:
            fetched = gathered.fetched.get(what)
            encoded = fetched.encoded if fetched else tuple(islice(sent, counts[what]))
            received.append(encoded)
            try:
                inputs.append(self._boundary.unpack_untrusted(encoded, spec, what))
            except RemoteProtocolError as error:
                raise (error.blaming(fetched.giver) if fetched else error) from error
            if call.count and (what == "targets" or (what == "input" and call.stage == 0)):
                self._check_text_untrusted(call, what, encoded[0])
        return tuple(inputs), received

    def _check_text_untrusted(self, call: WorkCall, what: Needed, tokens: WireTensor) -> None:
        """Check that the tokens to be counted are the run's own. Raises RemoteProtocolError only."""
        text = self._text(call.step)
        if text is None:
            return
        batch = text.training_batch(call.step - 1, call.microbatch)
        if tokens.data != (batch.inputs if what == "input" else batch.targets):
            raise RemoteProtocolError(
                f"microbatch {call.microbatch} of step {call.step} does not match the run's data"
            )

    def _kept_as(self, peer: PeerID, call: WorkCall) -> Hashable | None:
        """Return the cache key of a forward pass whose trainer holds a lease, and so will return with a gradient."""
        is_kept = self.stage.kept.spare_bytes and self._is_leased(peer, call)
        return (peer, call.microbatch) if is_kept else None

    def _is_leased(self, peer: PeerID, call: WorkCall) -> bool:
        """Return whether the caller holds the lease of this training microbatch."""
        if call.microbatch >= pipeline_of(self.run).microbatches:
            return False
        return self._why_not_entitled(peer, call.grant, call.step, bit_of(call.microbatch)) is None

    async def _pass_forward(
        self, peer: PeerID, call: WorkCall, inputs: tuple[Tensor, ...]
    ) -> tuple[WorkReply, Outgoing | None]:
        version = call.step - 1
        try:
            if call.kind == "evaluate":
                losses = await self._server.evaluate(*inputs, step=version)
                return WorkReply(index=self._index(), counted=False, loss=losses[0]), None
            key = self._kept_as(peer, call)
            output = await self._server.forward(*inputs, step=version, key=key)
        except (BusyError, ClosedError, NonFiniteError, WrongStepError) as error:
            if isinstance(error, NonFiniteError) and peer in self._ledger().view:
                self.diverged = str(error)  # a non-member's inputs may be arbitrary
            raise _refusal(error) from error
        return WorkReply(index=self._index(), counted=False), output

    async def _pass_backward(
        self,
        peer: PeerID,
        call: WorkCall,
        inputs: tuple[Tensor, ...],
        on_sample: Callable[[Tensor], None],
    ) -> tuple[WorkReply, Outgoing | None]:
        tally = self._ledger().tally
        attempt = Attempt(call.generation, call.attempt)
        if call.count and self._discarding:
            self._close_attempt(peer, call)
            raise Refusal("busy", "this member is restarting the step", 0.05)
        # Nothing yields between here and the compute queue, so a reset cannot intervene.
        work = tally.begin(call.step, call.microbatch, attempt, count=call.count)
        if isinstance(work, TallyRefusal):
            raise Refusal(work.code, work.reason, work.retry_after_s)
        counting = work is Work.COUNT
        added = False

        def on_counted() -> None:
            nonlocal added
            added = counting

        version = call.step - 1
        loss: float | None = None
        grad_x: Outgoing | None
        try:
            if call.kind == "loss":
                result = await self._server.loss(
                    *inputs,
                    step=version,
                    count=counting,
                    on_counted=on_counted,
                    on_sample=on_sample if counting else None,
                )
                loss = result.losses[0]
                grad_x = result.grad_x
            else:
                grad_x = await self._server.backward(
                    *inputs,
                    step=version,
                    count=counting,
                    key=self._kept_as(peer, call),
                    on_counted=on_counted,
                    on_sample=on_sample if counting else None,
                )
        except (BusyError, ClosedError, NonFiniteError, WrongStepError) as error:
            if counting and isinstance(error, NonFiniteError):
                self.diverged = str(error)
            raise _refusal(error) from error
        except Exception:
            # After a device error or out of memory, the sum may contain part of this gradient.
            if counting and tally is self._ledger().tally:
                log.exception("gradient lost: step=%d microbatch=%d", call.step, call.microbatch)
                self._changed(True)
            raise
        finally:
            counted_now = counting and tally.finish(call.microbatch, added=added)
            if counted_now and tally is self._ledger().tally:
                self._note_counted(call.microbatch, loss)
        # An eviction replaces the tally, and voids what the old one counted.
        present = tally is self._ledger().tally
        counted = present and bool(tally.counted >> call.microbatch & 1)
        return WorkReply(index=self._index(), counted=counted, loss=loss), grad_x

    def _note_counted(self, microbatch: int, loss: float | None) -> None:
        self.counters.counted += 1
        if loss is not None:
            self._losses[microbatch] = loss
        self._changed(False)


def _refusal(error: Exception) -> Refusal:
    """Convert a compute error to a refusal."""
    if isinstance(error, BusyError):
        return Refusal("busy", "the queue of this stage is full", 0.1)
    if isinstance(error, WrongStepError):
        passed = error.asked < error.here
        return Refusal("step-passed" if passed else "step-ahead", str(error))
    if isinstance(error, NonFiniteError):
        return Refusal("diverged", f"training has diverged: {error}")
    return Refusal("draining", "this node is leaving")
