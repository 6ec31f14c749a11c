"""Checkpoints of a model that only one peer has: a gossip model, a trunk, or a local model."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Mapping
from typing import Final

from torch import Tensor

from murmura.swarm.mode import CheckpointStore, RunContext
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.part import Part, PartFacts
from murmura.swarm.runtime.state.snapshot import expected_specs, with_second_moments
from murmura.swarm.training.learner.model import LocalModel
from murmura.swarm.whole_model.own_note import OwnNote, own_note

log = logging.getLogger(__name__)

_FUTURE: Final = "its version is beyond the end of the run"


class OwnModel:
    """Saves and resumes one checkpoint part across restarts.

    Args:
      steps: the run's length.
      amended: the run may have been shortened to less than a checkpoint has trained.
      extra: further state that is stored with the model, and loaded in place.
    """

    def __init__(
        self,
        checkpoints: CheckpointStore,
        part: str,
        *,
        steps: int,
        unix_s: Callable[[], float],
        amended: bool = False,
        extra: Mapping[str, Tensor] | None = None,
    ) -> None:
        self._extra = {f"extra/{name}": tensor for name, tensor in (extra or {}).items()}
        self._checkpoints = checkpoints
        self._part = part
        self._steps = steps
        self._amended = amended
        self._unix_s = unix_s
        self._epoch = 0
        self._ended = False
        self.loaded = OwnNote()
        """The note of the checkpoint that was loaded."""

    @classmethod
    def of(cls, context: RunContext, part: str) -> OwnModel:
        """Create one for a mode in which each peer counts its own steps."""
        steps = context.run.training.steps
        amended = context.run.amendment is not None
        return cls(context.checkpoints, part, steps=steps, unix_s=context.unix_s, amended=amended)

    @property
    def averages(self) -> int:
        """The number of averages in the loaded model."""
        return self.loaded.averages

    def new_epoch(self) -> int:
        """Return an epoch above all earlier ones, even if the clock was set back."""
        self._epoch = max(int(self._unix_s() * 1000), self._epoch + 1)
        return self._epoch

    async def resume(
        self, learner: LocalModel, compute: ComputeThread, *, base: bytes = b"", since: int = 0
    ) -> bool:
        """Load the newest usable checkpoint, and return whether there was one.

        It must have started from the shared state `base`, and have trained at least `since` steps.
        """
        written = [c for c in await self._checkpoints.scan() if c.manifest.part == self._part]
        written = [c for c in written if c.manifest.version >= since]
        here = [c for c in written if own_note(c.manifest.note_bytes).base == base]
        found = [c for c in here if self._amended or c.manifest.version <= self._steps]
        for checkpoint in here:
            if checkpoint not in found:
                log.error(
                    "checkpoint refused: path=%s reason=%s", checkpoint.manifest_file, _FUTURE
                )
        if not found:
            return False
        _, own = await compute.run_own(self._state, learner)
        for checkpoint in found:
            manifest = checkpoint.manifest
            self._epoch = max(self._epoch, manifest.epoch)
            expected = with_second_moments(expected_specs(own), manifest.tensors)
            tensors = await self._checkpoints.load(checkpoint, expected)
            if tensors is None:
                continue
            trained = min(manifest.data_position, self._steps)
            await compute.run_own(self._load, learner, tensors, trained)
            self.loaded = own_note(manifest.note_bytes)
            log.info("resuming from a checkpoint: batches=%d", trained)
            return True
        return False

    def part(self, learner: LocalModel, note: OwnNote) -> Part:
        """Return the model as it is now."""

        def facts(version: int) -> PartFacts:
            return PartFacts(epoch=self._epoch, note=note.to_bytes())

        def load(tensors: Mapping[str, Tensor]) -> None:
            self._load(learner, tensors, learner.trained)

        def snapshot() -> tuple[int, Mapping[str, Tensor]]:
            trained, tensors = learner.snapshot()
            return trained, {**tensors, **{name: t.clone() for name, t in self._extra.items()}}

        return Part(
            self._part,
            learner.trained,
            snapshot,
            load,
            facts=facts,
            live=functools.partial(self._state, learner),
        )

    def _state(self, learner: LocalModel) -> tuple[int, Mapping[str, Tensor]]:
        trained, tensors = learner.state()
        return trained, {**tensors, **self._extra}

    def _load(self, learner: LocalModel, tensors: Mapping[str, Tensor], trained: int) -> None:
        model = {name: tensor for name, tensor in tensors.items() if name not in self._extra}
        learner.load(spool.SpooledTensors(model), trained=trained)
        for name, tensor in self._extra.items():
            spool.copy_into(tensor, tensors[name])

    async def offer(
        self,
        learner: LocalModel,
        averages: int,
        compute: ComputeThread,
        *,
        confirmed: bool = False,
        any_version: bool = False,
    ) -> None:
        """Offer a checkpoint after a step. `any_version` is for a count that skips numbers."""
        last = learner.trained >= self._steps
        if self._ended:  # the final model was rolled back or replaced, and has the same version
            self.new_epoch()
        self._ended = last
        part = self.part(learner, OwnNote(averages=averages, confirmed=confirmed))
        await self._checkpoints.offer(part, compute, last=last, any_version=any_version)
