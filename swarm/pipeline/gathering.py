"""Collect every stage's parameters at one step of a live run. Large ones are spooled to disk."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final, TypeAlias

import trio
from torch import Tensor

from murmura.protocols.ids import PeerID
from murmura.protocols.models.state_calls import StateCall
from murmura.swarm.pipeline.copies.stored import stored_state
from murmura.swarm.pipeline.peer import PipelinePeer
from murmura.swarm.pipeline.stage.parts import parameter_specs
from murmura.swarm.pipeline.stage.pinned import pinned_name
from murmura.swarm.results.export.stored_model import StoredModel, parameters_of
from murmura.swarm.runtime.calls import CALL_FAILURES, CallError, Refusal
from murmura.swarm.runtime.hosting.spool import SpooledTensors
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.rpcs import STATE
from murmura.swarm.runtime.state.transfer import Fetch, FetchError

_TRIES: Final = 20
_PAUSE_S: Final = 0.25
_POLL_S: Final = 0.05
_AHEAD_S: Final = 10.0
"""A run that takes longer to reach a later step is slow enough to be exported at its current one."""

_Load: TypeAlias = Callable[[], Awaitable[Mapping[str, Tensor]]]


class Gathering:
    """First pins the step at one member of each stage, then downloads stage by stage.

    Args:
      folder: The directory in which large stages are spooled.
      copies: The run's directory, if its exact copies of stages save a download.
    """

    def __init__(
        self, peer: PipelinePeer, resources: Resources, folder: Path, copies: Path | None = None
    ) -> None:
        self._copies = copies
        self._peer = peer
        self._resources = resources
        self._fetch = partial(Fetch, resources.caller, resources.codec, folder=folder)
        self._failed: set[PeerID] = set()
        """The donors that have failed, and are asked last."""

    async def run(self) -> StoredModel:
        """Gather the model. Raises FetchError."""
        ahead = 0
        problem = ""
        for _ in range(_TRIES):
            step = min(self._step + ahead, self._peer.settings.steps)
            try:
                parameters: dict[str, Tensor] = {}
                for load in await self._pin_all(step):
                    parameters |= await load()
                return StoredModel(step, SpooledTensors(parameters))
            except FetchError as error:
                problem = str(error)
            await trio.sleep(_PAUSE_S)
            ahead = 2 * ahead + 1 if self._step > step else 0
        raise FetchError(f"the model could not be gathered: {problem}")

    @property
    def _step(self) -> int:
        record = self._peer.ledger.record
        return record.step if record is not None else 0

    async def _pin_all(self, step: int) -> list[_Load]:
        loads: list[_Load] = []
        failures: list[FetchError] = []

        async def pin(stage: int) -> None:
            try:
                loads.append(await self._pin_stage(stage, step))
            except FetchError as error:
                failures.append(error)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for stage in range(self._peer.settings.stages):
                nursery.start_soon(pin, stage)
        if failures:
            raise failures[0]
        return loads

    async def _pin_stage(self, stage: int, step: int) -> _Load:
        if self._copies is not None:
            find = partial(stored_state, self._copies, self._peer.run_spec, stage, step, exact=True)
            if (state := await trio.to_thread.run_sync(find)) is not None:
                return partial(trio.to_thread.run_sync, parameters_of, state)
        me = self._peer.me
        problem = "it has no member"
        donors = [m.peer for m in self._peer.ledger.view.replicas(stage) if m.peer != me]
        if self._can_reach(stage, step):
            donors.insert(0, me)
        for donor in sorted(donors, key=self._failed.__contains__):
            try:
                return await self._wait_for_pin(donor, stage, step)
            except (Refusal, *CALL_FAILURES) as error:
                problem = str(error)
                self._failed.add(donor)
        raise FetchError(f"stage {stage} at step {step}: {problem}")

    def _can_reach(self, stage: int, step: int) -> bool:
        """The stage of an evicted member applies no further step."""
        state = self._peer.state
        if state.host is None or state.complete is None or state.complete.stage != stage:
            return False
        return self._peer.ledger.member is not None or state.host.committed_step >= step

    async def _wait_for_pin(self, donor: PeerID, stage: int, step: int) -> _Load:
        """The copy waits behind the donor's queued work, which is at most one step."""
        began_s = trio.current_time()
        while True:
            waited_s = trio.current_time() - began_s
            try:
                return await self._pin(donor, stage, step)
            except (Refusal, CallError) as error:
                code = error.code if isinstance(error, CallError) else error.reply.code
                if code != "busy" or waited_s > self._peer.settings.work_s_max:
                    raise
            if self._step < step and waited_s > _AHEAD_S:
                raise FetchError(f"the run has not reached step {step}")
            await trio.sleep(_POLL_S + min(1.0, waited_s / 4))

    async def _pin(self, donor: PeerID, stage: int, step: int) -> _Load:
        if donor == self._peer.me:
            packed = self._peer.state.pinned.request(donor, pinned_name(stage), step)
            return partial(trio.to_thread.run_sync, packed.unpack_untrusted)
        call = StateCall(part=pinned_name(stage), version=step)
        deadline_s = self._peer.run_spec.deadlines.ceiling_s
        await STATE.ask(self._resources.caller, donor, call, timeout_s=deadline_s)
        return partial(self._download, donor, stage, step)

    async def _download(self, donor: PeerID, stage: int, step: int) -> Mapping[str, Tensor]:
        specs = await self._resources.compute.run_own(parameter_specs, self._peer.run_spec, stage)
        fetch = self._fetch(specs, part=pinned_name(stage), version=step)
        try:
            return (await fetch.run([donor])).tensors
        except FetchError:
            self._failed.add(donor)
            raise
