"""Adapts a whole-model mode to a model that a user's script trains; see `swarm.training.script.thread`."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, cast

import msgpack
import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.schema import encode
from murmura.protocols.status.mode import WholeModelSection
from murmura.swarm.mode import Progress, RunContext
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.training.script.attached import AttachedLearner
from murmura.swarm.training.script.consistency import ConsistencyMonitor
from murmura.swarm.training.script.fingerprints import FingerprintExchange
from murmura.swarm.training.script.thread import GroupStatus, ScriptThread
from murmura.swarm.whole_model.mode import ModelT, PeerT, WholeModelMode

_LAST_COMPARISON_S: Final = 1.0


class ScriptMode(WholeModelMode[ModelT, PeerT]):
    """A mixin that precedes the mode among a class's bases."""

    def __init__(
        self,
        context: RunContext,
        learner: AttachedLearner,
        thread: ScriptThread,
        monitor: ConsistencyMonitor | None = None,
    ) -> None:
        super().__init__(context)
        self._attached = learner
        self._thread = thread
        self._monitor = monitor
        self._exchange: FingerprintExchange | None = None
        self._run_batch = self._next_batch
        self.final_status: GroupStatus | None = None
        """The status after leaving, which completes the exchanges in flight."""

    @property
    def group_status(self) -> GroupStatus:
        raise NotImplementedError

    @property
    def step(self) -> int:
        """The run's progress in steps."""
        return self._step or 0

    def _members(self) -> Collection[PeerID]:
        return self._claims.keys()

    async def _next_batch(self, record: Callable[[], Any]) -> Any:
        if self._exchange is not None:
            self._exchange.check_members()
        return await self._thread.run_batch(record)

    def _model_of(self, learner: AttachedLearner) -> ModelT:
        """Wrap the script's model in the mode's state."""
        raise NotImplementedError

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        scripted = dataclasses.replace(resources, compute=cast("Any", self._thread))
        async with trio.open_nursery() as nursery:
            if self._monitor is not None:
                self._exchange = FingerprintExchange(
                    self._monitor.fingerprint,
                    resources.caller,
                    members=self._members,
                    report=self._monitor.compare,
                )
                nursery.start_soon(self._exchange.run)
            await super().run(scripted, task_status=task_status)

    def wire(self) -> Mapping[str, Endpoint]:
        return {**super().wire(), **(self._exchange.wire() if self._exchange else {})}

    def progress(self) -> Progress:
        progress = super().progress()
        if math.isnan(self._attached.loss):  # the script has not told it
            progress = dataclasses.replace(progress, loss=None)
        if self._monitor is None:
            return progress
        return dataclasses.replace(progress, warnings=(*progress.warnings, *self._monitor.warnings))

    def _script_detail(self) -> WholeModelSection:
        learner = self._attached
        status: WholeModelSection = {
            "device": str(learner.flat.device),
            "devices": learner.step_size.ranks,
        }
        if learner.reward is not None:
            status["reward"] = learner.reward
        return status

    async def _prepare(self, resources: Resources, *, founds: bool) -> bool:
        """The script has already built the model."""
        if self._model is None:
            self._presence.announce(
                bytes(msgpack.packb({"partition": 0, **encode(self._attached.step_size)}))
            )
            self._model = self._model_of(self._attached)
        return True

    async def _leave_if_interrupted(self, resources: Resources) -> None:
        """The node cannot interrupt a script's step."""

    async def _stop_if_out_of_memory(self, error: Exception, activity: str = "training") -> bool:
        return False  # the script gets the error

    async def drain(self, deadline_s: float) -> None:
        if self._exchange is not None:
            with trio.move_on_after(_LAST_COMPARISON_S):
                await self._exchange.compare()
            deadline_s -= _LAST_COMPARISON_S
        self._thread.leaving.set()
        await super().drain(deadline_s)
        self.final_status = self.group_status
