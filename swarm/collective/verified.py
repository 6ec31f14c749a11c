"""The holder of a verified run: any peer with the same outer state can recompute its outer gradient.

The outer gradient depends only on that state, the peer's ID and the number of local steps. Each round
therefore starts with a new inner optimizer, and samples its batches from public seeds.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.protocols.verification.audit import KEPT_MAX
from murmura.protocols.verification.probation import Worked
from murmura.protocols.verification.statements import digest
from murmura.swarm.averaging.encoded import Vector
from murmura.swarm.collective.holder import History, Holder, member_name
from murmura.swarm.hosting.compute import ComputeThread
from murmura.swarm.hosting.errors import NonFiniteError
from murmura.swarm.learner.learner import Learner, TrainedBatch
from murmura.swarm.learner.task import Task

WORKED: Final = "worked"
ROUNDS_MAX: Final = 4
"""The most rounds' worth of local steps in one outer gradient. After that they are discarded."""


@dataclass(frozen=True, slots=True)
class Base:
    """An outer state from which peers started their local steps."""

    line: bytes
    version: int
    parameters: Tensor
    """(n,) float32, read-only."""


class LocalSteps:
    """The steps of one peer from one outer state."""

    def __init__(self, run: RunSpec, task: Task, learner: Learner) -> None:
        self._task = task
        self.learner = learner
        self.steps = 0

    def begin(self, base: Base, peer: PeerID) -> None:
        """Restart from an outer state, with the batches of `peer`."""
        self._base = base
        seed = digest("local steps", base.line, bytes(peer))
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


class VerifiedHolder(Holder):
    """Holds peer `me`'s model, and recomputes other peers' outer gradients."""

    def __init__(
        self, learner: Learner, spec: CollectiveSpec, run: RunSpec, task: Task, me: PeerID
    ) -> None:
        super().__init__(learner, spec)
        self._run = run
        self._task = task
        self._me = me
        self._own = LocalSteps(run, task, learner)
        self._bases: dict[bytes, Base] = {}
        """The most recent outer states, by lineage hash."""
        self._replayed: LocalSteps | None = None
        self.worked = Worked()
        self._begin()

    def _begin(self) -> None:
        """Start the next outer gradient from the current outer state."""
        history = self.histories[0]
        base = Base(history.lines[0], history.version, self.outer.parameters.clone())
        self._bases.pop(base.line, None)
        self._bases[base.line] = base
        while len(self._bases) > KEPT_MAX + 2:  # the one in training, and one that is accused
            del self._bases[next(iter(self._bases))]
        self._own.begin(base, self._me)

    def submitted(self) -> tuple[bytes, int]:
        """Return the lineage hash that our outer gradient starts from, and its local steps."""
        return self.histories[0].lines[0], self._own.steps

    def used(self, members: Sequence[PeerID], said: Sequence[float]) -> list[float]:
        """Return the members' effective weights, given the stated ones."""
        return self.worked.weights([member_name(peer) for peer in members], said)

    def note(self) -> dict[str, Any]:
        return super().note() | {WORKED: self.worked.to_bytes()}

    def recall(self, note: Mapping[str, Any]) -> None:
        super().recall(note)
        self.worked = Worked.from_bytes(note.get(WORKED, b""))

    def is_young(self) -> bool:
        """Tell whether the run is in its first rounds, in which no peer has passed probation."""
        return self.worked.is_young(self._run.security.probation)

    def is_used(self, peer: PeerID) -> bool:
        return self.worked.is_used(member_name(peer))

    def is_judge(self, peer: PeerID) -> bool:
        return self.worked.is_judge(member_name(peer))

    # --- on the compute thread ---

    def train(self, step: int) -> TrainedBatch:
        if self._own.steps >= ROUNDS_MAX * self.spec.local_steps:
            self._begin()
        return self._own.train()

    def weight(self, steps: float) -> float:
        """Claim no more steps than were taken, because validators recompute them."""
        return float(max(1, min(steps, self._own.steps)))

    def apply(
        self,
        fragment: int,
        mean: Vector,
        history: History,
        *,
        overlapped: bool,
        last: bool,
        rates: OuterRates | None = None,
    ) -> None:
        super().apply(fragment, mean, history, overlapped=overlapped, last=last, rates=rates)
        probation = self._run.security.probation
        self.worked = self.worked.after(history.members, probation=probation)
        self._begin()

    def adopt(
        self,
        fragment: int,
        state: Mapping[str, Tensor],
        history: History,
        *,
        counted: Tensor | None = None,
    ) -> None:
        """Adopt a member's outer state. Local steps are discarded, since they cannot be recomputed."""
        super().adopt(fragment, state, history, counted=counted)
        self.worked = Worked.from_bytes(bytes(state[WORKED].tolist()))
        self._begin()

    def state(self, fragment: int, *, copy: bool = True) -> tuple[int, Mapping[str, Tensor]]:
        version, tensors = super().state(fragment, copy=copy)
        packed = torch.tensor(list(self.worked.to_bytes()), dtype=torch.uint8)
        return version, {**tensors, WORKED: packed}

    def take_outer(self, fragment: int) -> None:
        self._begin()

    def roll_back(self) -> None:
        self._begin()

    # --- recomputing other peers' work ---

    def begin_again(self, line: bytes, peer: PeerID) -> LocalSteps | None:
        """Prepare to recompute a peer's steps from an outer state; None if that is no longer kept."""
        base = self._bases.get(line)
        if base is None:
            return None
        if self._replayed is None:
            task, run = self._task, self._run
            learner = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
            self._replayed = LocalSteps(run, task, learner)
        self._replayed.begin(base, peer)
        return self._replayed


async def recompute(
    holder: VerifiedHolder, compute: ComputeThread, line: bytes, peer: PeerID, steps: int
) -> Tensor | None:
    """Recompute a peer's outer gradient, one job per step so that our own training continues."""
    replayed = await compute.run_own(holder.begin_again, line, peer)
    if replayed is None:
        return None
    for _ in range(steps):
        await compute.run_own(replayed.train)
    return await compute.run_own(replayed.outcome)
