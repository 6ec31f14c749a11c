"""Carries out one audit: obtains a trace, the copy and the base weights, and recomputes the stage."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio
from safetensors import SafetensorError

from murmura.protocols.errors import DataError, RemoteProtocolError
from murmura.protocols.pipeline.audits.events import Examine, StepChosen
from murmura.protocols.pipeline.audits.messages import Outcome, Slot, Subject, Trace
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import ids_of
from murmura.swarm.inputs.data.sequences import Sampler
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.audits.replay import StageReplay
from murmura.swarm.pipeline.audits.traces import MICROBATCHES_SHOWN, Evidence, Traces, digest_of
from murmura.swarm.pipeline.audits.verdict import verdict_untrusted
from murmura.swarm.pipeline.copies.copying import Copying
from murmura.swarm.pipeline.planning.forecast import layer_groups
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.pipeline.transfer.shapes import stage_cut
from murmura.swarm.runtime.calls import CALL_FAILURES, Refusal, WireTensor
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.memory import is_out_of_memory

log = logging.getLogger(__name__)

_WEIGHTS_WAIT_S: Final = 60.0
"""A longer download continues for a later audit."""
_COPY_WAIT_S: Final = 15.0
"""For a copy that no member is writing or downloading."""
_POLL_S: Final = 0.25
_SHARED: Final[dict[int, tuple[tuple[Slot, Slot], ...]]] = {
    -1: (("input", "output"), ("gradient", "feedback")),
    +1: (("output", "input"), ("feedback", "gradient")),
}
"""The tensors that a stage shares with each neighbour, by their names on both sides."""


class _NoVerdictError(Exception):
    def __init__(self, outcome: Outcome, reason: object) -> None:
        super().__init__(str(reason))
        self.outcome = outcome


class Examiner:
    """Examines one subject at a time.

    Args:
      thread: Its `spare_bytes` is the memory for the layers.
      text: Returns the run's data, if this node has that of a step.
      nursery: Hosts the downloads of base weights.
    """

    def __init__(
        self,
        context: RunContext,
        traces: Traces,
        copying: Copying,
        thread: ComputeThread,
        *,
        text: Callable[[int], Sampler | None],
        nursery: trio.Nursery,
    ) -> None:
        self._context = context
        self._run = context.run
        self._traces = traces
        self._copying = copying
        self._thread = thread
        self._text = text
        self._nursery = nursery
        self._secret = context.rng.getrandbits(128)
        self._downloads: dict[int, trio.Event] = {}
        self._download_problems: dict[int, str] = {}

    async def examine(self, order: Examine, chosen: StepChosen | None) -> Outcome:
        """Examine an accuser's evidence or, without any, the host's work on the chosen step."""
        subject = order.subject
        # A machine neither vouches for itself, nor confirms its own accusation.
        siblings = self._context.siblings
        if subject.host in siblings or self._context.me in siblings[1:]:
            return "same-machine"
        try:
            await self._prepare(subject.stage)
            if order.accuser is not None:
                with suppress(Refusal, *CALL_FAILURES):
                    trace = await self._traces.trace(order.accuser, subject, 0)
                    return await self._judge(await self._traces.evidence(order.accuser, trace))
            return await self._examine_host(subject, chosen)
        except _NoVerdictError as error:
            log.info("stage not audited: stage=%d reason=%s", subject.stage, error)
            return error.outcome

    async def _examine_host(self, subject: Subject, chosen: StepChosen | None) -> Outcome:
        """A wrong microbatch is excused if the host shows a second one that is right."""
        if chosen is None:
            raise _NoVerdictError("no-copy", "this node has not taken part in that step")
        microbatches = ids_of(chosen.record.counted.get(subject.host, 0))
        random.Random(f"{self._secret} {subject}").shuffle(microbatches)
        if not microbatches:
            raise _NoVerdictError("no-trace", "the host has counted nothing")
        first, *others = microbatches[:MICROBATCHES_SHOWN]
        outcome = await self._judge(await self._witnessed(subject, first, chosen))
        for microbatch in others if outcome != "passed" else ():
            with suppress(_NoVerdictError):
                again = await self._judge(await self._witnessed(subject, microbatch, chosen))
                if again != outcome:
                    outcome = "unclear" if "failed" in (outcome, again) else again
        return outcome

    # --- the trace ---

    async def _witnessed(self, subject: Subject, microbatch: int, chosen: StepChosen) -> Evidence:
        """Return a trace with the tensors that were really used: a host could compute others now."""
        try:
            trace = await self._traces.trace(subject.host, subject, microbatch)
            self._compare_with_text(trace)
            await self._compare_with_neighbours(trace, chosen)
            return await self._traces.evidence(subject.host, trace)
        except (Refusal, *CALL_FAILURES) as error:
            raise _NoVerdictError("no-trace", error) from error

    def _compare_with_text(self, trace: Trace) -> None:
        subject = trace.subject
        is_end = subject.stage in (0, pipeline_of(self._run).stages - 1)
        if is_end and (text := self._text(subject.step + 1)) is not None:
            batch = text.training_batch(subject.step, trace.microbatch)
            tokens = memoryview(batch.targets if subject.stage else batch.inputs)
            stated = trace.digest("feedback" if subject.stage else "input")
            if stated != digest_of((WireTensor(batch.spec, tokens),)):
                raise _NoVerdictError("contradicted", "its tokens are not the run's")

    async def _compare_with_neighbours(self, trace: Trace, chosen: StepChosen) -> None:
        subject = trace.subject
        me = self._context.me
        for member in sorted(chosen.before.members, key=lambda member: member.peer != me):
            shared = _SHARED.get(member.stage - subject.stage)
            if shared and chosen.record.counted.get(member.peer, 0) >> trace.microbatch & 1:
                work = Subject(subject.term, subject.step, member.stage, member.peer)
                witness = await self._traces.trace(member.peer, work, trace.microbatch)
                if any(trace.digest(ours) != witness.digest(theirs) for ours, theirs in shared):
                    raise _NoVerdictError(
                        "contradicted" if member.peer == me else "mismatch",
                        f"{member.peer.short} has exchanged other tensors with its host",
                    )

    # --- the stage ---

    async def _prepare(self, stage: int) -> None:
        if not layer_groups(self._run, stage, self._thread.spare_bytes):
            raise _NoVerdictError("no-memory", "one layer exceeds this node's spare memory")
        if self._download_problems.pop(stage, "") or stage not in self._downloads:
            self._downloads[stage] = trio.Event()
            self._nursery.start_soon(self._download, stage)
        with trio.move_on_after(_WEIGHTS_WAIT_S) as waiting:
            await self._downloads[stage].wait()
        if waiting.cancelled_caught:
            raise _NoVerdictError("downloading", "its base weights are still downloading")
        if problem := self._download_problems.get(stage):
            raise _NoVerdictError("no-weights", problem)

    async def _download(self, stage: int) -> None:
        try:
            if (prefetch := self._context.prefetch_weights) is not None:
                await prefetch(stage_cut(self._run, stage))
        except DataError as error:
            self._download_problems[stage] = str(error)
        self._downloads[stage].set()

    async def _copy_of(self, trace: Trace) -> Path:
        subject = trace.subject
        with trio.move_on_after(_COPY_WAIT_S if trace.roots else 0) as waiting:
            while True:
                for stored in self._copying.states(subject.stage, subject.step):
                    if stored.certificate.copy.root in trace.roots:
                        return stored.checkpoint.file
                if self._copying.is_fetching(subject.step):
                    waiting.deadline = trio.current_time() + _COPY_WAIT_S
                await trio.sleep(_POLL_S)
        raise _NoVerdictError("no-copy", "the host's copy has not arrived")

    async def _judge(self, evidence: Evidence) -> Outcome:
        stage = evidence.trace.subject.stage
        groups = layer_groups(self._run, stage, self._thread.spare_bytes)
        replay = StageReplay(self._run, groups, await self._copy_of(evidence.trace))
        boundary = Boundary(self._run, self._thread)
        try:
            outcome = await self._thread.run_own(verdict_untrusted, replay, boundary, evidence)
        except RemoteProtocolError as error:
            raise _NoVerdictError("no-trace", error) from error
        except DataError as error:
            self._download_problems[stage] = str(error)
            raise _NoVerdictError("no-weights", error) from error
        except (OSError, SafetensorError) as error:
            raise _NoVerdictError("no-copy", error) from error
        except (MemoryError, RuntimeError) as error:
            if is_out_of_memory(error):
                raise _NoVerdictError("no-memory", error) from error
            raise _NoVerdictError("unclear", error) from error  # a peer has chosen the tensors
        if outcome == "failed":
            self._traces.keep(evidence)
        return outcome
