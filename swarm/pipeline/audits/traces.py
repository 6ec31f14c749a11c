"""Both ends of the `traces` service: a host shows its work, and an accuser passes on its evidence."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.audits.messages import (
    SLOTS,
    TRACE_CALLS,
    Subject,
    TensorWanted,
    Trace,
    TraceCall,
    TraceWanted,
)
from murmura.protocols.pipeline.consensus.member import Ledger
from murmura.protocols.pipeline.progress import RATE_MIN
from murmura.protocols.wire.formats import NIL, plain, tagged
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.stage.transcript import Tensors, Transcript
from murmura.swarm.pipeline.transfer.direct import EncodedTensor
from murmura.swarm.runtime.calls import Answer, Incoming, Refusal
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.resources import Resources

MICROBATCHES_SHOWN: Final = 2
"""To each member. With more, an accuser could search for a result that rounding has spoiled."""
_EVIDENCE_MAX: Final = 4
TRACES: Final = Rpc(
    "traces",
    tagged(TRACE_CALLS),
    NIL,
    timeout_s=120.0,
    rate_min=RATE_MIN,
)
_TRACE: Final = TRACES.replying(plain(Trace))


@dataclass(frozen=True, slots=True)
class Evidence:
    """A trace with its tensors."""

    trace: Trace
    tensors: Tensors


def digest_of(encoded: EncodedTensor) -> bytes:
    """Hash a tensor with its types and shapes, so that nobody can pass it on with others."""
    digest = hashlib.sha256()
    for tensor in encoded:
        digest.update(f"{tensor.spec.dtype}{list(tensor.spec.shape)}".encode())
        digest.update(tensor.data)
    return digest.digest()


def _digests(tensors: Tensors) -> tuple[bytes, ...]:
    return tuple(digest_of(tensors[slot]) for slot in SLOTS)


class Traces:
    """Serves this node's traces and evidence, and fetches those of others.

    Args:
      own_roots: Returns the hashes of the copies that this node has made of a stage and step.
    """

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        transcript: Transcript,
        *,
        ledger: Callable[[], Ledger],
        own_roots: Callable[[int, int], Awaitable[tuple[bytes, ...]]],
    ) -> None:
        self.endpoint = TRACES.endpoint(self._answer)
        self._context = context
        self._resources = resources
        self._transcript = transcript
        self._ledger = ledger
        self._own_roots = own_roots
        self._evidence: dict[Subject, Evidence] = {}
        self._shown: dict[tuple[int, PeerID], set[int]] = {}

    def keep(self, evidence: Evidence) -> None:
        """Offer the evidence for an accusation to the other members."""
        self._evidence[evidence.trace.subject] = evidence
        if len(self._evidence) > _EVIDENCE_MAX:
            del self._evidence[min(self._evidence)]

    # --- fetching; both methods raise Refusal and CALL_FAILURES ---

    async def trace(self, source: PeerID, subject: Subject, microbatch: int) -> Trace:
        """Return a trace that its host has signed."""
        context = self._context
        if source == context.me:
            return await self._own_trace(subject, microbatch)
        trace = await _TRACE.ask(self._resources.caller, source, TraceWanted(subject, microbatch))
        statement = trace.statement(context.run.origin.digest)
        with context.guard.blaming(source):
            is_wanted = source != subject.host or trace.microbatch == microbatch
            if trace.subject != subject or not is_wanted:
                raise RemoteProtocolError("sent another trace than the one requested")
            if not context.verify(subject.host, statement, trace.signature):
                raise RemoteProtocolError("sent a trace that its host has not signed")
        return trace

    async def evidence(self, source: PeerID, trace: Trace) -> Evidence:
        """Download a trace's tensors."""
        tensors = {}
        for slot in SLOTS:
            wanted = TensorWanted(trace.subject, trace.microbatch, slot)
            response = await TRACES.exchange(self._resources.caller, source, wanted)
            tensors[slot] = tuple(response.tensors)
        with self._context.guard.blaming(source):
            if await self._resources.codec.run_own(_digests, tensors) != trace.digests:
                raise RemoteProtocolError("sent other tensors than those of its trace")
        return Evidence(trace, tensors)

    # --- serving ---

    @TRACES.handler
    async def _answer(self, incoming: Incoming, call: TraceCall) -> Answer:
        if incoming.peer not in self._ledger().view:
            raise Refusal("not-here", "only members may read traces")
        kept = self._evidence.get(call.subject)
        if isinstance(call, TraceWanted):
            trace = kept.trace if kept else await self._own_trace(call.subject, call.microbatch)
            return _TRACE.answer(trace)
        if kept is not None:
            return Answer(None, kept.tensors[call.slot])
        _, tensors = await self._own_work(call.subject, call.microbatch)
        self._count_shown(incoming.peer, call)
        return Answer(None, tensors[call.slot])

    def _count_shown(self, reader: PeerID, call: TensorWanted) -> None:
        step = call.subject.step
        self._shown = {key: shown for key, shown in self._shown.items() if key[0] == step}
        shown = self._shown.setdefault((step, reader), set())
        if call.microbatch not in shown and len(shown) >= MICROBATCHES_SHOWN:
            raise Refusal("not-here", "this member has seen its share of the step")
        shown.add(call.microbatch)

    async def _own_work(self, subject: Subject, microbatch: int) -> tuple[int, Tensors]:
        record = self._ledger().record
        if record is not None and (subject.host, subject.term) == (self._context.me, record.epoch):
            place = subject.step + 1, subject.stage, microbatch
            if found := await self._resources.codec.run_own(self._transcript.read, *place):
                return found
        raise Refusal("not-here", "this node has no trace of that microbatch")

    async def _own_trace(self, subject: Subject, microbatch: int) -> Trace:
        roots = await self._own_roots(subject.stage, subject.step)
        length, tensors = await self._own_work(subject, microbatch)
        digests = await self._resources.codec.run_own(_digests, tensors)
        trace = Trace(
            subject=subject, microbatch=microbatch, length=length, roots=roots, digests=digests
        )
        statement = trace.statement(self._context.run.origin.digest)
        return replace(trace, signature=self._context.signer.sign(statement))
