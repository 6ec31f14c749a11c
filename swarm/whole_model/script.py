"""What a mode does otherwise when somebody's own script trains the model, see `swarm.learner.script`."""

from __future__ import annotations

import dataclasses
from typing import Any, cast

import trio

from murmura.swarm.learner.script import ScriptThread, VectorLearner
from murmura.swarm.mode import RunContext
from murmura.swarm.resources import Resources
from murmura.swarm.whole_model.mode import ModelT, PeerT, WholeModelMode, announce_alone


class ScriptMode(WholeModelMode[ModelT, PeerT]):
    """Stands before a mode among the bases of a class."""

    def __init__(self, context: RunContext, learner: VectorLearner, thread: ScriptThread) -> None:
        super().__init__(context)
        self._learner = learner
        self._thread = thread
        self._run_batch = thread.run_batch

    def _model_of(self, learner: Any) -> ModelT:
        """Return the script's model as the mode has one."""
        raise NotImplementedError

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        scripted = dataclasses.replace(resources, compute=cast("Any", self._thread))
        await super().run(scripted, task_status=task_status)

    async def _prepare(self, resources: Resources, *, founds: bool) -> bool:
        """The model is there already."""
        if self._model is None:
            announce_alone(self._presence)
            self._model = self._model_of(self._learner)
        return True

    async def drain(self, deadline_s: float) -> None:
        self._thread.leaving.set()
        await super().drain(deadline_s)
