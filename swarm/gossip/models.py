"""The tensors behind the core's handles: the local model, its newest snapshots and received models.

Tensor operations run on the compute thread, or on the codec thread for received tensors.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.gossip.messages import UNTESTED, Push, SelfTest
from murmura.protocols.gossip.pushes import ModelLayout
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.ids import PeerID
from murmura.swarm.gossip.arithmetic import Averaging, Moments, average_, moments
from murmura.swarm.gossip.info import MODEL
from murmura.swarm.gossip.screen import Screen
from murmura.swarm.gossip.table import Table
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.state.snapshot import Snapshot
from murmura.swarm.training.learner.model import LocalModel

_WORSE_SHARE: Final = 0.05
_WORSE_LOSS: Final = 0.05
"""A loss is clearly worse if it is higher by the relative margin plus this absolute one."""


@dataclass(slots=True)
class Received:
    """A neighbour's part, or its whole model."""

    peer: PeerID
    vector: Tensor
    moments: Moments
    push: Push | None = None
    self_test: SelfTest = UNTESTED


class Models:
    """The tensor store. Each method that computes documents the thread it must run on.

    See `Screen` for the keyword arguments.
    """

    def __init__(
        self,
        learner: LocalModel,
        spec: GossipSpec,
        *,
        same_data: bool = False,
        step_share: float = 1.0,
        has_pairs: bool = False,
        has_subjects: bool = False,
    ) -> None:
        self.learner = learner
        self.spec = spec
        self.training_seconds = 0.0
        """Wall time of this process's training steps, without evaluation."""
        self.table = Table.of_shapes((piece.name, piece.shape) for piece in learner.layout.pieces)
        self.parts = self.table.parts(spec.parts)
        dtype = str(learner.flat.dtype).removeprefix("torch.")
        self.layout: ModelLayout = self.table.layout(dtype=dtype, parts=spec.parts)
        self.screen = Screen(
            learner.evaluator,
            self.parts,
            same_data=same_data,
            step_share=step_share,
            has_pairs=has_pairs,
            has_subjects=has_subjects,
        )
        self.received: dict[int, Received] = {}
        self._snapshots: dict[int, Tensor] = {}
        """By sequence: the newest, and those that pushes still read."""
        self._newest = 0
        self._readers: dict[int, int] = {}
        self._base = spool.clone(learner.flat, None)
        """Our model as last pushed, plus later averaging. Initially the initial model."""
        self._good: Tensor | None = spool.clone(self._base, None) if learner.trained else None
        """What a rollback restores: the newest snapshot, or before that the resumed model."""

    # --- on the compute thread ---

    def copy(self) -> Tensor | None:
        """Return a copy of the model, or None if it fails the neighbours' finiteness check."""
        copied = spool.clone(self.learner.flat, None)
        if not moments(copied, self.table).finite:
            return None
        if self.spec.screen:
            self.screen.note_update(self._base, copied)
        self._base.copy_(copied)
        return copied

    def average(
        self,
        part: int,
        models: Sequence[Received],
        neighbours: Collection[PeerID] = (),
        work: Sequence[float] = (),
    ) -> Averaging:
        """Average these models into a part of ours. The screen compares them with `neighbours`."""
        weights = None
        if self.spec.screen:
            pushed = self._base if self._good is None else self._good
            vectors = {model.peer: model.vector for model in models}
            self_tests = {model.peer: model.self_test for model in models}
            weights = self.screen.weights(pushed, part, vectors, neighbours, self_tests)
        table = self.parts[part]
        own = self.learner.flat[table.start : table.end]
        on_cpu = own if own.device.type == "cpu" else own.cpu()
        done = average_(
            on_cpu,
            [m.vector for m in models],
            [m.moments for m in models],
            table,
            self.spec,
            base=self._base[table.start : table.end],
            weights=weights,
            work=work,
        )
        for model in models:
            spool.release(model.vector)
        if on_cpu is not own:
            own.copy_(on_cpu)
        return done

    def roll_back(self) -> None:
        """Return to the last good snapshot, or to the initial weights."""
        self.learner.replace_parameters(self._good)
        self._base.copy_(self.learner.flat.detach())

    def adopt(self, vector: Tensor, trained: int) -> None:
        """Replace our model with a fetched one that has trained `trained` batches."""
        self.learner.trained = max(self.learner.trained, trained)
        self.learner.replace_parameters(vector)
        self._good = vector
        self._base.copy_(vector)

    def try_out(self, vector: Tensor) -> tuple[float, float] | None:
        """Return the losses of a fetched model and ours on a local batch, or None for a script."""
        if (evaluator := self.learner.evaluator) is None:
            return None
        batch = evaluator.batches(self.learner.trained)
        return evaluator.score(vector, batch), evaluator.score(self.learner.flat, batch)

    def is_much_worse(self, part: int, models: Sequence[Received]) -> bool:
        """Return whether one of these parts, in place of ours, clearly raises the loss on our data."""
        if (evaluator := self.learner.evaluator) is None:
            return False
        table = self.parts[part]
        batch = evaluator.batches(self.learner.trained)
        vector = spool.clone(self.learner.flat, None)
        limit = (1 + _WORSE_SHARE) * evaluator.score(vector, batch) + _WORSE_LOSS
        for model in models:
            vector[table.start : table.end] = model.vector
            if evaluator.score(vector, batch) > limit:
                return True
        return False

    # --- on the codec thread ---

    def measure(self, vector: Tensor, part: int | None) -> Moments:
        """Return the moments of a part, or of a whole model."""
        measured = moments(vector, self.table if part is None else self.parts[part])
        spool.release(vector)
        return measured

    def hashed(self, vector: Tensor, sequence: int, folder: Path | None = None) -> Snapshot:
        """Return a fetchable snapshot: the model's named tensors and their hashes."""
        return Snapshot.of(self.tensors_of(vector), part=MODEL, version=sequence, folder=folder)

    # --- on the event loop ---

    def keep(self, sequence: int, vector: Tensor) -> None:
        """Record our newest snapshot."""
        self._snapshots[sequence] = vector
        self._newest = sequence
        self._good = vector
        for old in list(self._snapshots):
            self._forget(old)

    @property
    def base(self) -> Tensor:
        """Our model (n,) without the batches since the last push; updated in place."""
        return self._base

    @property
    def newest(self) -> Tensor | None:
        return self._snapshots.get(self._newest)

    def tensors_of(self, vector: Tensor) -> dict[str, Tensor]:
        """Return views of a flat model under the names of its parameters."""
        return self.learner.layout.views(vector)

    def vector_of(self, tensors: Mapping[str, Tensor]) -> Tensor:
        """Return a whole model as one vector."""
        layout = self.learner.layout
        return layout.fill(torch.empty(layout.elements, dtype=self.learner.flat.dtype), tensors)

    def open_part(self, sequence: int, part: int) -> Tensor:
        """Return a part of a snapshot for sending. Release it with `close_part`. Raises KeyError."""
        table = self.parts[part]
        vector = self._snapshots[sequence]
        self._readers[sequence] = self._readers.get(sequence, 0) + 1
        return vector[table.start : table.end]

    def close_part(self, sequence: int) -> None:
        """Release a part after its push."""
        self._readers[sequence] -= 1
        if not self._readers[sequence]:
            del self._readers[sequence]
        self._forget(sequence)

    @property
    def bytes_held(self) -> int:
        held = [*self._snapshots.values(), *(model.vector for model in self.received.values())]
        return sum(vector.nbytes for vector in held)

    def _forget(self, sequence: int) -> None:
        if sequence != self._newest and sequence not in self._readers:
            self._snapshots.pop(sequence, None)
