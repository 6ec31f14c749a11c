"""Retain the parameters with the lowest validation loss.

A new best model stays in memory, or in a spool file if it is large, until the node writes its next
checkpoint. Frequent improvements therefore do not make training wait for the disk.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from murmura.protocols.ids import RunID
from murmura.protocols.learning.validation import Validation, ValidationHistory
from murmura.swarm.runtime.calls import Refusal
from murmura.swarm.runtime.state.best_files import (
    BEST,
    WHOLE_MODEL,
    BestPart,
    read_history,
    scan_best,
    write_history,
)
from murmura.swarm.runtime.state.checkpoint import Checkpoint, CheckpointRefusedError, delete
from murmura.swarm.runtime.state.part import Part, PartFacts

if TYPE_CHECKING:
    from torch import Tensor

    from murmura.swarm.runtime.hosting.lean_module import WholeModule

_KEPT: Final = 2
"""With the previous best, a pipeline has a complete model if it crashes while its stages write."""


class BestStore:
    """One node's validation history and best parameters. Thread-safe.

    `restore`, `retain`, `flush` and `load` block, and must not run on the event loop.

    Args:
      folder: the run's checkpoint directory. With None, only the history is kept, in memory.
    """

    def __init__(self, folder: Path | None, run: RunID) -> None:
        self._folder = folder
        self._run = run
        self._lock = threading.Lock()
        """Guards the attributes. Never held during I/O or copying."""
        self._disk_lock = threading.Lock()
        self.is_collapsed: Callable[[float], bool] = lambda loss: False
        """Such a model is ignored, although its loss may be just below the initial one."""
        self.clear()

    def clear(self) -> None:
        """Forget everything, because the checkpoint directory was moved away."""
        with self._lock:
            self.history = self._written = ValidationHistory()
            self._pending: dict[BestPart, Mapping[str, Tensor]] = {}
            self._stored: dict[BestPart, Checkpoint] = {}

    def restore(self) -> None:
        """Read what an earlier process wrote, unless there are results in memory already."""
        if self._folder is None or self.history.entries:
            return
        history = read_history(self._folder)
        stored, _ = scan_best(self._folder, self._run, copies=False)
        for part in reversed(stored):  # in case the history is damaged, or one write behind
            if history.best is None or part.validation.loss < history.best.loss:
                history = history.with_entry(part.validation)
        with self._lock:
            self.history = self._written = history
            self._stored = stored

    def record(self, validation: Validation) -> None:
        if self._ignores(validation):
            return
        with self._lock:
            self.history = self.history.with_entry(validation)

    def rewind(self, step: int) -> None:
        """Forget the evaluations after `step`, because the run has rolled back."""
        with self._lock:
            self.history = self.history.until(step)

    def forget_better(self, loss: float, *, until: int) -> None:
        """Forget the evaluations below `loss` up to a step, whose parameters are gone."""
        retained = {part.validation for part in self.parts}
        with self._lock:
            entries = self.history.entries
            gone = {e for e in entries if 0 < e.step <= until and e.loss < loss} - retained
            self.history = replace(self.history, entries=tuple(e for e in entries if e not in gone))

    def miss(self, after: int, until: int) -> None:
        """Note that this node has not seen these steps."""
        with self._lock:
            self.history = self.history.with_missed(after, until)

    def complete(
        self,
        best: Validation,
        curve: Iterable[Validation],
        model: Mapping[str, Tensor] | None = None,
    ) -> bool:
        """Add a missed evaluation and a member's other losses. Return False unless it is the best.

        Args:
          model: its parameters, unless the stages' hosts keep them.
        """
        with self._lock:
            history = self.history.completed(best, curve)
            if history.best != best or self._ignores(best):
                return False
            self.history = history
            if model is not None and self._folder is not None:
                self._pending = {BestPart(WHOLE_MODEL, best): model}
            return True

    def set_diverged(self, step: int | None) -> None:
        with self._lock:
            self.history = replace(self.history, diverged_at=step)

    def retain(self, part: BestPart, copy: Callable[[], Mapping[str, Tensor]]) -> None:
        """Record an evaluation, and call `copy` for its parameters if it is the best one."""
        if self._ignores(part.validation):
            return
        is_best = self.history.with_entry(part.validation).best == part.validation
        wanted = is_best and self._folder is not None and part not in self.parts
        parameters = copy() if wanted else None
        with self._lock:
            self.history = self.history.with_entry(part.validation)
            if parameters is not None:
                self._pending = {part: parameters}

    def retain_vector(
        self, part: BestPart, vector: Tensor, views: Callable[[Tensor], Mapping[str, Tensor]]
    ) -> None:
        """Like `retain`, for live parameters (n,) that `views` divides into named tensors."""
        from murmura.swarm.runtime.hosting import spool  # loads torch

        self.retain(part, lambda: spool.SpooledTensors(views(spool.clone(vector, self._folder))))

    @property
    def parts(self) -> tuple[BestPart, ...]:
        """What `load` can return."""
        with self._lock:
            return (*self._pending, *self._stored)

    @property
    def size_bytes(self) -> int:
        """The size of one stored model; 0 if there is none."""
        with self._lock:
            return max((c.manifest.byte_count for c in self._stored.values()), default=0)

    @property
    def dirty(self) -> bool:
        """Whether `flush` has anything to write."""
        return self._folder is not None and (bool(self._pending) or self.history != self._written)

    def load(self, part: BestPart) -> Mapping[str, Tensor]:
        """Return retained parameters, not to be modified. Raises CheckpointRefusedError."""
        from murmura.swarm.runtime.state.checkpoint_tensors import load_checkpoint  # loads torch

        if (parameters := self._pending.get(part)) is not None:
            return parameters
        with self._disk_lock:
            if (checkpoint := self._stored.get(part)) is None:
                raise CheckpointRefusedError(f"step {part.validation.step} is not on this node")
            return load_checkpoint(checkpoint, None)

    def load_vector(self, part: BestPart, hosted: WholeModule) -> Tensor:
        """Like `load`, as a vector (n,) on the host for `hosted.using`."""
        from murmura.swarm.runtime.hosting import spool  # loads torch

        parameters = self.load(part)
        shapes = {name: tensor.shape for name, tensor in parameters.items()}
        if any(shapes.get(piece.name) != piece.shape for piece in hosted.layout.pieces):
            raise CheckpointRefusedError(f"step {part.validation.step} has other layers")
        return hosted.layout.fill(spool.clone(hosted.flat, self._folder), parameters)

    def flush(self, now_unix_s: float) -> None:
        """Write the parameters, then the history that refers to them. Raises OSError."""
        from murmura.swarm.runtime.state.checkpoint_tensors import write_checkpoint  # loads torch

        if self._folder is None:
            return
        with self._disk_lock:
            with self._lock:
                history = self.history
                pending = dict(self._pending)
            for part, parameters in pending.items():
                # With a new epoch, a repeated step does not overwrite the previous best.
                epoch = max((c.manifest.epoch + 1 for c in self._stored.values()), default=0)
                checkpoint = write_checkpoint(
                    self._folder / BEST,
                    self._run,
                    part.name,
                    part.validation.step,
                    parameters,
                    PartFacts(epoch=epoch, note=part.note),
                    now_unix_s=now_unix_s,
                )
                with self._lock:
                    self._stored[part] = checkpoint
                    self._pending.pop(part, None)
            self._prune(history)
            write_history(self._folder, history)
            self._written = history

    def _ignores(self, validation: Validation) -> bool:
        return validation.step > 0 and self.is_collapsed(validation.loss)

    def _prune(self, history: ValidationHistory) -> None:
        stored = dict(self._stored)
        current = [part for part in stored if part.validation in history.entries]
        current.sort(key=lambda part: part.validation.loss)
        for part in stored.keys() - current[:_KEPT]:
            delete(stored[part])
            with self._lock:
                self._stored.pop(part, None)


def served_part(store: BestStore, part: BestPart, name: str) -> Part:
    """Return retained parameters, as the `state` service offers them under this name."""

    def snapshot() -> tuple[int, Mapping[str, Tensor]]:
        try:
            return part.validation.step, store.load(part)
        except CheckpointRefusedError as error:
            raise Refusal("not-here", "this node cannot read its best checkpoint") from error

    return Part(name, part.validation.step, snapshot, load=lambda tensors: None)
