"""Writes and signs the copies of this node's own stage."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping

import trio
from torch import Tensor

from murmura.protocols.learning.validation import Validation
from murmura.protocols.pipeline.copies.events import Capture
from murmura.protocols.pipeline.copies.messages import Certificate, Copy, Form, Round
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.copies.compact import compact
from murmura.swarm.pipeline.copies.store import CopyStore, StoredCopy, facts_of
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.stage.parts import part_name
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.best_files import BestPart
from murmura.swarm.runtime.state.checkpoint import CheckpointRefusedError
from murmura.swarm.runtime.state.checkpoint_tensors import write_checkpoint
from murmura.swarm.runtime.state.snapshot import Packed


@dataclasses.dataclass(frozen=True, slots=True)
class Author:
    """Carries out one Capture."""

    context: RunContext
    store: CopyStore
    hosted: HostedStage
    capture: Capture
    now_unix_s: float
    step_s: float
    held: Collection[StoredCopy]

    async def run(self, compute: ComputeThread, copied: trio.Event) -> list[StoredCopy]:
        """Return the copies, or none if the step has passed. Raises OSError.

        Args:
          copied: Set as soon as the stage may take its next step.
        """
        try:
            packed = await compute.run_own(self._pack)
        finally:
            copied.set()
        return [] if packed is None else await trio.to_thread.run_sync(self._write_all, packed)

    def _pack(self) -> Packed | None:
        if self.hosted.version != self.capture.record.step:
            return None
        return Packed.of(self.hosted.state(), self.context.folder)

    def _write_all(self, packed: Packed) -> list[StoredCopy]:
        state = packed.unpack_untrusted()
        written = [self._held("exact") or self._write("exact", state)]
        try:
            if self.capture.compact:
                tensors = compact(state, rounded=self.context.run.model.lora is not None)
                written.append(self._held("compact") or self._write("compact", tensors))
            if self.capture.best and (best := self._new_best()) is not None:
                parameters = self.context.checkpoints.best.load(best)
                written.append(self._write("best", parameters, best.validation))
        except CheckpointRefusedError:
            pass  # a better model has just replaced it, or it is damaged
        except OSError:
            for stored in written:
                if stored not in self.held:
                    self.store.delete(stored.checkpoint)
            raise
        return written

    def _held(self, form: Form) -> StoredCopy | None:
        wanted = Round.of(self.capture.record)
        return next((s for s in self._of_form(form) if s.certificate.copy.round == wanted), None)

    def _of_form(self, form: Form) -> list[StoredCopy]:
        of_stage = (s for s in self.held if s.certificate.copy.stage == self.hosted.stage)
        return [stored for stored in of_stage if stored.certificate.copy.form == form]

    def _new_best(self) -> BestPart | None:
        """Return this stage of the best model, unless a copy is as good: an earlier host's may be."""
        store = self.context.checkpoints.best
        copied = [v.loss for s in self._of_form("best") if (v := s.certificate.validation)]
        better = [
            part
            for part in store.parts
            if part.name == part_name(self.hosted.stage)
            and part.validation in store.history.entries
            and all(part.validation.loss < loss for loss in copied)
        ]
        return min(better, key=lambda part: part.validation.loss, default=None)

    def _write(
        self, form: Form, tensors: Mapping[str, Tensor], validation: Validation | None = None
    ) -> StoredCopy:
        context = self.context
        record = self.capture.record
        checkpoint = write_checkpoint(
            self.store.place_for(form, sum(tensor.nbytes for tensor in tensors.values())),
            context.run.run_id,
            part_name(self.hosted.stage),
            (validation or record).step,
            tensors,
            facts_of(record, validation),
            now_unix_s=self.now_unix_s,
        )
        manifest = checkpoint.manifest
        root = bytes.fromhex(manifest.sha256)
        unsigned = Certificate(
            copy=Copy(Round.of(record), self.hosted.stage, form, root, manifest.byte_count),
            record=record,
            author=context.me,
            made_unix_s=self.now_unix_s,
            step_s=self.step_s,
            validation=validation,
        )
        signature = context.signer.sign(unsigned.statement(context.run.origin.digest))
        return self.store.certify(dataclasses.replace(unsigned, signature=signature), checkpoint)
