"""The lifecycle of the hosted stage's state: initialization, download, optimizer steps, resets and snapshots.

Rules:
  - Every change to the state is a job in one queue, and jobs run in the order in which the ledger decided them.
  - A job is bound to its host, so a node that is moved cannot apply its old stage's step to the new one.
  - `protocols.models.state` decides what a joining peer loads, and when. Steps committed meanwhile are applied after loading,
    all or none. After a gap, loading has failed, and the node asks the leader to readmit it.
"""

from __future__ import annotations

import dataclasses
import functools
import gc
import logging
import math
import random
import shutil
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

import torch
import trio
from torch import Tensor

from murmura.protocols.core import Tick
from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.models.state import (
    DonorsLeft,
    Effect,
    Event,
    FetchBroken,
    Fetched,
    FetchFrom,
    GiveUp,
    LoadFetched,
    RootNamed,
    StateFetch,
    StepCommitted,
)
from murmura.protocols.pipeline.events import Admitted
from murmura.protocols.pipeline.messages import HeldState
from murmura.protocols.pipeline.progress import work_s_max
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import Record
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.stage.gradient import ReducedGradient
from murmura.swarm.pipeline.stage.hooks import PeerHooks
from murmura.swarm.pipeline.stage.host import StageHost
from murmura.swarm.pipeline.stage.model import HostedStage, open_stage
from murmura.swarm.pipeline.stage.parts import parameter_specs, part_name, stage_part, stage_specs
from murmura.swarm.pipeline.stage.pinned import PinnedParameters
from murmura.swarm.pipeline.transfer.direct import room_for_transfers
from murmura.swarm.pipeline.transfer.shapes import stage_cut
from murmura.swarm.runtime.averaging.butterfly import clip_scale
from murmura.swarm.runtime.calls import Caller
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.transfer import Fetch, FetchedState, FetchError, Snapshots
from murmura.swarm.runtime.tensors.wire import spec_of

log = logging.getLogger(__name__)

Job: TypeAlias = Callable[[], Awaitable[None]]

_NORM_SLACK: Final = 1.001
"""Replicas may round the norm of the same gradient differently."""
_SPARE: Final = "waiting as a spare"
_JOBS_MAX: Final = 1024
"""There is at most one job per decided record, and the ledger does not run this far ahead of a stuck stage."""


@dataclass(frozen=True, slots=True)
class _Step:
    """A committed step that waits for the state."""

    record: Record
    reduced: ReducedGradient


class _Loading:
    """The download that follows one admission: its core and the pending effects."""

    def __init__(self, admitted: Admitted, *, steps: int, disk_bytes: int) -> None:
        self.admitted = admitted
        self.has_failed = False
        self.keeps_module = False
        self.scope = trio.CancelScope()
        self.core: StateFetch[_Step] = StateFetch(
            admitted.donors, last=admitted.record.step >= steps, disk_bytes_max=disk_bytes
        )
        self._wanted: deque[Effect] = deque()
        self._changed = trio.Event()

    def start(self) -> None:
        self._want(self.core.start(trio.current_time()))

    def feed(self, event: Event[_Step]) -> None:
        self._want(self.core.handle(event))

    def _want(self, effects: Sequence[Effect]) -> None:
        self._wanted.extend(effects)
        self._changed.set()

    async def next_effect(self) -> Effect:
        """Wait for the core's next effect."""
        while not self._wanted:
            self._changed = trio.Event()
            with trio.move_on_at(self.core.wake_at_s) as timer:
                await self._changed.wait()
            if timer.cancelled_caught:
                self.feed(Tick(trio.current_time()))
        return self._wanted.popleft()

    def keep(self, record: Record, reduced: ReducedGradient) -> None:
        """Buffer a committed step until the state is loaded."""
        step = _Step(record, reduced)
        self.feed(StepCommitted(trio.current_time(), step, reduced.mean.nbytes, reduced.on_disk))

    def learned(self, record: Record) -> None:
        """Tell the core the state's hash, if this record commits it, and which donors remain."""
        now_s = trio.current_time()
        admitted = self.admitted
        if record.commits_step and record.step == admitted.record.step + 1:
            self.feed(RootNamed(now_s, record.stages[admitted.stage].state_hash))
        self.feed(DonorsLeft(now_s, admitted.donors_in(record.view)))


@dataclass(slots=True)
class _Offer:
    """A snapshot promised to joining peers."""

    step: int
    root: bytes = b""
    taken: trio.Event = field(default_factory=trio.Event)


@dataclass(frozen=True, slots=True, kw_only=True)
class StateOwner:
    """The part of the peer's interface that the state uses."""

    open_host: Callable[[HostedStage], StageHost]
    loaded: Callable[[], None]
    load_failed: Callable[[], None]


InitialTensors: TypeAlias = Callable[[Mapping[str, TensorSpec]], Awaitable[Mapping[str, Tensor]]]
"""Returns a stage's initial state, in a run that starts from a checkpoint."""


class StageState:
    """One node's hosted stage over time. Use it from the event loop; `run` executes the jobs."""

    def __init__(
        self,
        run: RunSpec,
        caller: Caller,
        compute: ComputeThread,
        codec: ComputeThread,
        *,
        owner: StateOwner,
        hooks: PeerHooks,
        rng: random.Random,
        initial: InitialTensors | None = None,
        folder: Path | None = None,
    ) -> None:
        self.host: StageHost | None = None
        self.stage: int | None = None
        """The stage assigned by the ledger. The previous stage's host may briefly remain."""
        self._term = 0
        """The term in which the last step was committed."""
        self.fetched_bytes = 0
        self.fetch_seconds: float | None = None
        self.snapshots = Snapshots(self._part, compute, codec, folder=folder)
        self.pinned = PinnedParameters(lambda: self.complete, compute, codec, folder)
        self._folder = folder
        self._run_spec = run
        self._steps = pipeline_of(run).steps
        self._initial = initial
        self._caller = caller
        self._compute = compute
        self._codec = codec
        self._owner = owner
        self._hooks = hooks
        self._rng = rng
        self._loading: _Loading | None = None
        self._built = trio.Event()
        self._sized = trio.Event()
        self._gradient_spec: TensorSpec | None = None
        self._offer: _Offer | None = None
        self.diverged = ""
        """Why a committed step could not be applied. The previous step's state is kept, and no further step is applied."""
        self._send_job, self._jobs = trio.open_memory_channel[Job](_JOBS_MAX)

    async def run(self) -> None:
        """Run the jobs in order until cancelled. An exception in a job ends this peer, because its state is then unknown."""
        async for job in self._jobs:
            await job()
            del job  # it may hold a gradient

    # --- the ledger's effects ---

    async def found(self, stage: int) -> None:
        """Build the initial state of the founder's stage in a new run."""
        self.stage = stage
        await self._build(stage)
        self._serve()

    async def resume(self, stage: int, tensors: Mapping[str, Tensor], term: int) -> HeldState:
        """Build a stage from a checkpoint, before the ledger assigns it to this node."""
        hosted = await self._open(stage)
        await self._compute.run_own(
            lambda: hosted.load({**hosted.state(), **tensors})
        )  # refuses other names, shapes and dtypes
        self.stage = stage
        self._term = term
        self.host = self._owner.open_host(hosted)
        self.host.committed_step = hosted.version
        self.host.loaded = True
        return HeldState(stage, hosted.version, term)

    def admitted(self, effect: Admitted) -> None:
        """Start loading the assigned stage's state. `owner.loaded` or `owner.load_failed` reports the outcome."""
        self._give_up_loading()
        free_bytes = 0 if self._folder is None else shutil.disk_usage(self._folder).free
        self._loading = loading = _Loading(effect, steps=self._steps, disk_bytes=free_bytes // 2)
        self._sized = trio.Event()
        self._term = effect.record.epoch
        self._built = trio.Event()
        self._offer = None
        self.stage = effect.stage
        self._hooks.syncing(f"loading stage {effect.stage} at step {effect.record.step}")
        self._job(functools.partial(self._load, loading))

    def release(self) -> None:
        """Free the hosted stage, once the committed steps are applied."""
        self._give_up_loading()
        self._offer = self.stage = None
        self._job(self._release)

    def retry_from_disk(self, record: Record) -> None:
        """After a failed download, look for the state after `record` on this node's disk again."""
        if self._loading is not None and self._loading.has_failed:
            self.admitted(Admitted(record, self._loading.admitted.stage, (), synced=False))
            self._loading.keeps_module = True

    def learned(self, record: Record) -> None:
        """Pass a decided record to the download in progress, if any."""
        if self._loading is not None:
            self._loading.learned(record)

    def apply(self, record: Record, reduced: ReducedGradient) -> None:
        """Apply a record's optimizer step, or buffer it until the state is loaded."""
        self._term = record.epoch
        if self._loading is not None:
            self._loading.keep(record, reduced)
            return
        assert self.host is not None
        self.host.committed_step = record.step
        self._job(functools.partial(self._step_and_open, self.host, record, reduced))

    def discard(self) -> None:
        """Reset the accumulated gradient."""
        if self.host is not None and self.host.loaded:
            self.host.begin_discard()
            self._job(self.host.discard)

    def offer(self, step: int) -> None:
        """Keep a snapshot of the state of `step` for joining peers."""
        self._offer = offer = _Offer(step)
        self._job(functools.partial(self._take_offer, offer))

    def expelled(self) -> HeldState | None:
        """Cancel any download and reset the gradient. Return the committed state that remains."""
        self._give_up_loading()
        self._offer = None
        self.discard()
        if self.host is None or not self.host.loaded:
            return None
        return HeldState(self.host.stage.stage, self.host.committed_step, self._term)

    # --- interface to the peer ---

    @property
    def complete(self) -> HostedStage | None:
        """The stage, when its state is that of a committed step."""
        if self.host is None or not self.host.loaded or self._loading is not None:
            return None
        return self.host.stage

    @property
    def has_failed(self) -> bool:
        """Whether the assigned stage is built, but its state was not available."""
        return self._loading is not None and self._loading.has_failed

    def report_serving(self) -> None:
        """Tell the node again that the stage is served, or that there is none."""
        if self.complete is not None:
            self._hooks.serving(f"hosting stage {self.stage}")
        elif self.stage is None:
            self._hooks.serving(_SPARE)

    def parts(self) -> tuple[Part, ...]:
        """Return the stage as a part, when its state is complete."""
        hosted = self.complete
        return (stage_part(hosted),) if hosted is not None else ()

    def _part(self, name: str) -> Part | None:
        return next((part for part in self.parts() if part.name == name), None)

    async def built(self) -> StageHost:
        """Wait for the host of the assigned stage. Its gradient is zero until the state is loaded."""
        await self._built.wait()
        assert self.host is not None
        return self.host

    async def zero_gradient(self) -> Tensor:
        """Return a gradient that takes no memory. Does not wait for a pretrained stage to be downloaded."""
        await self._sized.wait()
        spec = self._gradient_spec
        assert spec is not None
        return torch.zeros(1, dtype=getattr(torch, spec.dtype)).expand(spec.shape)

    async def stored(self, reduced: ReducedGradient) -> ReducedGradient:
        """Move a large gradient to disk if it will have to wait for the state."""
        if self._loading is None or not spool.is_large(reduced.mean.nbytes):
            return reduced
        mean = await trio.to_thread.run_sync(spool.clone, reduced.mean, self._folder)
        on_disk = not mean.untyped_storage().resizable()  # a full disk leaves it in memory
        return dataclasses.replace(reduced, mean=mean, on_disk=on_disk)

    async def settled(self) -> None:
        """Wait until all queued jobs have run, so that all committed steps are applied."""
        done = trio.Event()

        async def reached() -> None:
            done.set()

        self._job(reached)
        await done.wait()

    async def offered_root(self, step: int) -> bytes:
        """Return the hash of the offered snapshot of `step`, or b"" if there is none."""
        offer = self._offer
        if offer is None or offer.step != step:
            return b""
        await offer.taken.wait()
        return offer.root

    # --- jobs ---

    def _job(self, job: Job) -> None:
        self._send_job.send_nowait(job)

    async def _release(self) -> None:
        if self.host is not None:
            self.host = None
            await self._compute.run_own(gc.collect)  # its modules refer to each other
        if self.stage is None:
            self._hooks.serving(_SPARE)

    async def _take_offer(self, offer: _Offer) -> None:
        hosted = self.complete
        name = part_name(hosted.stage) if hosted is not None else ""
        snapshot = await self.snapshots.take(name, offered=True)
        if snapshot is not None and snapshot.manifest.version == offer.step:
            offer.root = snapshot.manifest.root
        offer.taken.set()

    async def _step_and_open(
        self, host: StageHost, record: Record, reduced: ReducedGradient
    ) -> None:
        if await self._step(host, record, reduced):
            host.open_step(record.step + 1)
            await self._hooks.stepped(stage_part(host.stage))

    async def _step(self, host: StageHost, record: Record, reduced: ReducedGradient) -> bool:
        """Apply a committed step. Return False if training has diverged, which halts the run and keeps the previous state."""
        if self.diverged:
            return False
        scale = clip_scale(
            [stage.squared_norm for stage in record.stages],
            clip_norm=self._run_spec.optimizer.clip_norm,
        )
        stated = record.stages[host.stage.stage].squared_norm
        if self._run_spec.optimizer.clip_norm and reduced.squared_norm > _NORM_SLACK * stated:
            scale *= math.sqrt(stated / reduced.squared_norm)  # the leader has capped the norm

        def apply() -> None:
            self._hooks.before_step(host.stage, record)
            self.pinned.capture(host.stage)
            host.stage.apply_step(reduced.mean.mul_(scale), clip_scale=1.0, step=record.step - 1)

        try:
            await self._compute.run_own(apply)
        except NonFiniteError as error:
            self.diverged = str(error)
            log.error("step not applied, training has diverged: step=%d %s", record.step, error)
        host.committed_step = host.stage.version
        return not self.diverged

    async def _open(self, stage: int) -> HostedStage:
        if self._hooks.fetch_weights is not None:
            await self._hooks.fetch_weights(stage_cut(self._run_spec, stage))
        compute = self._compute
        spare_bytes = compute.spare_bytes - room_for_transfers(self._run_spec, compute.spare_bytes)
        speedups = compute.speedups
        opening = partial(open_stage, float16=speedups.float16, cpu_bfloat16=speedups.cpu_bfloat16)
        return await compute.run_own(opening, self._run_spec, stage, compute.device, spare_bytes)

    async def _build(self, stage: int) -> None:
        """Build the stage's module with the run's initial weights."""
        had_stage = self.host is not None
        self.host = None
        if self._run_spec.model.directory is not None:  # its weights may take long to load
            if had_stage:  # its modules refer to each other, and two stages may not fit
                await self._compute.run_own(gc.collect)
            specs = await self._compute.run_own(parameter_specs, self._run_spec, stage)
            await trio.lowlevel.checkpoint_if_cancelled()
            elements = sum(math.prod(spec.shape) for spec in specs.values())
            self._gradient_spec = TensorSpec(self._run_spec.model.dtype, (elements,))
            self._sized.set()
        hosted = await self._open(stage)
        await trio.lowlevel.checkpoint_if_cancelled()
        self.host = self._owner.open_host(hosted)
        self._note_built(hosted)

    def _note_built(self, hosted: HostedStage) -> None:
        self._gradient_spec = spec_of(hosted.flat)
        self._sized.set()
        self._built.set()

    # --- loading ---

    def _give_up_loading(self) -> None:
        if self._loading is not None:
            self._loading.scope.cancel()
            self._loading = None

    async def _load(self, loading: _Loading) -> None:
        """Load the assigned stage's state, and then serve."""
        fetched_before = self.fetched_bytes
        with loading.scope:
            await trio.lowlevel.checkpoint_if_cancelled()
            if await self._fill(loading) and await self._catch_up(loading):
                # Nothing waits between the last applied step and here, so no step can be missed.
                await trio.lowlevel.checkpoint_if_cancelled()
                self._loading = None
                self._serve()
                self._owner.loaded()
                if self.fetched_bytes > fetched_before:
                    await self._store_if_final()
                return
            await trio.lowlevel.checkpoint_if_cancelled()
            if loading.admitted.synced:
                raise LocalProtocolError(
                    "committed steps were missed, and no state is being fetched"
                )
            # Still loading, but no longer buffering steps. The leader readmits this node at the current step.
            self._hooks.syncing("the state could not be fetched: asking to be readmitted")
            loading.has_failed = True
            self._owner.load_failed()

    async def _store_if_final(self) -> None:
        """States are saved after a step, and no step follows one that is fetched at the run's end."""
        for part in self.parts():
            if part.version >= self._run_spec.training.steps:
                await self._hooks.stepped(part)

    async def _fill(self, loading: _Loading) -> bool:
        """Load the stage's state of the admission step. Return False if it is unavailable."""
        admitted = loading.admitted
        host = self.host
        if host is not None and loading.keeps_module:
            self._note_built(host.stage)
            return await self._from_disk(admitted)
        if host is not None and host.loaded:
            if (host.stage.stage, host.stage.version) == (admitted.stage, admitted.record.step):
                self._note_built(host.stage)
                return True
            host.loaded = False
        del host  # freed before the next stage is built
        if admitted.synced and admitted.record.step != self._run_spec.first_step:
            raise LocalProtocolError("the ledger lists a state that this node does not hold")
        await self._build(admitted.stage)
        if admitted.synced and self._initial is not None:
            await self._begin_from(self._initial)
        return admitted.synced or await self._from_disk(admitted) or await self._fetch(loading)

    async def _from_disk(self, admitted: Admitted) -> bool:
        """Load the state from a local checkpoint, if there is one. It may be the last copy."""
        assert self.host is not None
        tensors = await self._hooks.on_disk(admitted.stage, admitted.record)
        if tensors is None:
            return False
        await self._compute.run_own(self.host.stage.load, tensors)
        log.info("state loaded from disk: stage=%d step=%d", admitted.stage, admitted.record.step)
        return True

    async def _begin_from(self, initial: InitialTensors) -> None:
        """Replace the run's own initial state with that of the checkpoint that it starts from."""
        assert self.host is not None
        hosted = self.host.stage
        tensors = await initial(await self._compute.run_own(stage_specs, hosted))
        await self._compute.run_own(lambda: hosted.load({**hosted.state(), **tensors}))

    async def _catch_up(self, loading: _Loading) -> bool:
        """Apply the steps that were committed during the download. Return False if one is missing."""
        assert self.host is not None
        while loading.core.kept:
            step = loading.core.kept.popleft()
            if step.record.step != self.host.stage.version + 1:
                return False
            if not await self._step(self.host, step.record, step.reduced):
                break
        return not loading.core.given_up

    def _serve(self) -> None:
        assert self.host is not None
        self.host.committed_step = self.host.stage.version
        self.host.loaded = True
        self.host.open_step(self.host.stage.version + 1)
        self._hooks.serving(f"hosting stage {self.stage}")

    async def _fetch(self, loading: _Loading) -> bool:
        """Execute the core's effects until the state is loaded. Return False if it is unavailable."""
        assert self.host is not None
        hosted = self.host.stage
        specs = await self._compute.run_own(stage_specs, hosted)
        state: FetchedState | None = None
        loading.start()
        while True:
            match await loading.next_effect():
                case FetchFrom(donors):
                    state = await self._fetch_from(loading, donors, specs)
                case LoadFetched():
                    assert state is not None
                    await self._compute.run_own(hosted.load, state.tensors)
                    self._note_fetched(state)
                    return True
                case GiveUp(reason):
                    log.warning("state discarded: stage=%d reason=%s", hosted.stage, reason)
                    return False

    async def _fetch_from(
        self, loading: _Loading, donors: Sequence[PeerID], specs: Mapping[str, TensorSpec]
    ) -> FetchedState | None:
        """Make one attempt to fetch the state, and report its outcome to the core."""
        stage = loading.admitted.stage
        fetch = Fetch(
            self._caller,
            self._codec,
            specs,
            part=part_name(stage),
            version=loading.admitted.record.step,
            progress=self._progress,
            folder=self._folder,
            wait_s=work_s_max(self._run_spec),
        )
        try:
            state = await fetch.run(self._rng.sample(donors, len(donors)))
        except FetchError as error:
            log.warning("state transfer failed: stage=%d reason=%s", stage, error)
            self._hooks.syncing(f"no state of stage {stage} yet: {error}")
            loading.feed(FetchBroken(trio.current_time(), str(error)))
            return None
        loading.feed(Fetched(trio.current_time(), state.donor, state.root))
        if loading.core.waits_for_root:
            self._hooks.syncing("waiting for the members to commit to the state's hash")
        return state

    def _progress(self, done: int, total: int) -> None:
        self._hooks.syncing(f"fetching stage {self.stage}: {done} of {total} bytes")

    def _note_fetched(self, state: FetchedState) -> None:
        self.fetched_bytes += state.byte_count
        self.fetch_seconds = state.seconds
        log.info(
            "state loaded: stage=%s step=%d bytes=%d seconds=%.2f",
            self.stage,
            state.version,
            state.byte_count,
            state.seconds,
        )
