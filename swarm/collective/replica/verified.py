"""The inner loop of a verified run: any peer with the same outer state can recompute its outer gradient.

The outer gradient depends only on that state, the peer's ID and the number of local steps. Each round
therefore starts with a new inner optimizer, and samples its batches from public seeds.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from torch import Tensor

from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.protocols.verification.audit import KEPT_MAX
from murmura.protocols.verification.probation import WorkCounts
from murmura.protocols.verification.statements import digest
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.inner import Base, InnerLoop
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.model import NO_CORRECTION, Correction, TrainedBatch
from murmura.swarm.training.learner.task import Task

WORKED: Final = "worked"
ROUNDS_MAX: Final = 4
"""The most rounds' worth of local steps in one outer gradient. After that they are discarded."""


class LocalSteps:
    """The steps of one peer from one outer state."""

    def __init__(self, run: RunSpec, task: Task, learner: Learner) -> None:
        self._task = task
        self.learner = learner
        self.steps = 0

    def begin(self, base: Base, peer: PeerID) -> None:
        """Restart from an outer state, with the batches of `peer`."""
        self._base = base
        seed = digest("local steps", base.lineage_hash, bytes(peer))
        self.learner.hosted.restart(base.parameters)
        part = int.from_bytes(seed[:8], "big") % self._task.partitions
        self._batches = self._task.batches(part, salt=seed[8:24])
        self.steps = 0

    def train(self) -> TrainedBatch:
        """Take the next local step."""
        learner = self.learner
        learner.batches = self._batches
        learner.trained = self._base.version + self.steps
        self.steps += 1
        try:
            return learner.train_batch()
        except NonFiniteError:
            return TrainedBatch(float("nan"), finite=False)

    def outcome(self) -> Tensor | None:
        """Return the outer gradient (n,) of these steps; None if it is not finite."""
        moved = self._base.parameters - self.learner.flat.cpu()
        return moved if bool(moved.isfinite().all()) else None


class VerifiedLoop(InnerLoop):
    """Takes peer `me`'s steps, repeats other peers', and records who has passed probation."""

    keeps_progress = False

    def __init__(self, learner: Learner, run: RunSpec, task: Task, me: PeerID) -> None:
        self._run = run
        self._task = task
        self._me = me
        self.steps_max = ROUNDS_MAX * run.settings(CollectiveSpec).local_steps
        self.own = LocalSteps(run, task, learner)
        self._bases: dict[bytes, Base] = {}
        """The most recent outer states, by lineage hash."""
        self._replayed: LocalSteps | None = None
        self.worked = WorkCounts()

    def train(self, step: int, base: Base, correction: Correction = NO_CORRECTION) -> TrainedBatch:
        if self.own.steps >= self.steps_max:
            self.restart(base)
        return self.own.train()

    def restart(self, base: Base) -> None:
        self._bases.pop(base.lineage_hash, None)
        base = self._bases[base.lineage_hash] = replace(base, parameters=base.parameters.clone())
        while len(self._bases) > KEPT_MAX + 2:  # the one in training, and one that is accused
            del self._bases[next(iter(self._bases))]
        self.own.begin(base, self._me)

    def applied(self, history: History) -> None:
        self.worked = self.worked.after(history.members, probation=self._run.security.probation)

    def shared(self) -> dict[str, bytes]:
        return {WORKED: self.worked.to_bytes()}

    def recall(self, records: Mapping[str, Any]) -> None:
        self.worked = WorkCounts.from_bytes(records.get(WORKED, b""))

    def is_judge(self, peer: PeerID) -> bool:
        return self.worked.is_judge(member_name(peer))

    def begin_again(self, lineage_hash: bytes, peer: PeerID) -> LocalSteps | None:
        """Prepare to recompute a peer's steps from an outer state; None if that is no longer kept."""
        base = self._bases.get(lineage_hash)
        if base is None:
            return None
        if self._replayed is None:
            task = self._task
            run = self._run
            learner = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
            self._replayed = LocalSteps(run, task, learner)
        self._replayed.begin(base, peer)
        return self._replayed
