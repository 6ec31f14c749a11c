"""A peer's local model and outer state. Operations run on the compute thread, one at a time."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from murmura.protocols.collective.ancestry import Ancestry
from murmura.protocols.collective.fragments import Schedule, cut
from murmura.protocols.collective.plan import OuterRates, Plan, from_bytes_untrusted, to_bytes
from murmura.protocols.collective.rounds import FIRST_HASH, Fragment
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.traits import PLUG_IN
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.collective.methods import method_named
from murmura.swarm.collective.methods.base import OuterMethod
from murmura.swarm.collective.methods.diloco import Fragments, Outer
from murmura.swarm.collective.replica.history import MEMBERS, PLAN, History, split_names
from murmura.swarm.collective.replica.inner import Base, InnerLoop
from murmura.swarm.runtime.averaging.encoded import Vector
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.mixed_vector import MixedVector
from murmura.swarm.runtime.hosting.module import STEP
from murmura.swarm.training.learner.model import Correction, LocalModel, TrainedBatch
from murmura.swarm.training.learner.task import Evaluation

_ANCESTRY: Final = "ancestry"


class Replica:
    """Holds the local model and the outer state of one peer.

    Args:
      learner: has the run's initial parameters, which become the outer parameters.
      method: in place of the one that `spec` names.
      folder: where large temporary vectors are spooled.
      spare_bytes: spare memory. A larger outer gradient is spooled, at one write per round.
      inner: takes the local steps; by default with the model's optimizer.
    """

    def __init__(
        self,
        learner: LocalModel,
        spec: CollectiveSpec,
        method: type[OuterMethod] | None = None,
        folder: Path | None = None,
        spare_bytes: int | None = None,
        inner: InnerLoop | None = None,
    ) -> None:
        self._folder = folder
        self._spare_bytes = spare_bytes
        self.cache_bytes = spool.spare_share(spare_bytes or 0)
        """What one cache of a round may take."""
        named = [(name, parameter.numel()) for name, parameter in learner.named_parameters()]
        names = cut(named, count=spec.fragments, order=spec.order)
        self.learner = learner
        self.spec = spec
        self.traits = PLUG_IN if method else spec.traits
        self.inner = inner or InnerLoop(learner)
        self.training_seconds = 0.0
        """Wall time of this process's training steps, without evaluation."""
        self.fragments = Fragments(learner.layout, names)
        self.outer = (method or method_named(spec.method))(
            spec, self.fragments, _initial(learner.flat, folder)
        )
        self.outer.spool_folder = folder
        if spare_bytes is not None and spool.is_large(self.outer.parameters.nbytes):
            self.outer.spools_copies = self.outer_bytes > spare_bytes
        self.histories = [History() for _ in names]
        """Updated on the compute thread together with the outer state."""
        self.ancestry = Ancestry.of(0, FIRST_HASH)
        self.changed_unix_s = 0.0
        """When the outer state last changed, or was stored by an earlier process."""
        self.step = 0
        """The run's step, copied from the core so that it survives a restart of the core."""
        self.trained = [0] * len(names)
        """By fragment: local steps that have not been averaged yet."""
        self.maybe_submitted: dict[int, tuple[int, Tensor]] = {}
        """By fragment: a round's version, and the outer gradient possibly submitted before a crash."""
        self._proposed: dict[int, tuple[Tensor, Tensor | None]] = {}
        """By fragment: the outer gradient of the current round, and what was sent for it."""
        self._recycled: dict[int, Tensor] = {}
        """By fragment: the memory of its last outer gradient. New memory costs five times as much."""
        self.inner.restart(self._base)

    @property
    def outer_bytes(self) -> int:
        return sum(vector.nbytes for vector in self.outer.vectors().values())

    @property
    def keeps_buffers(self) -> bool:
        """Whether the model is large, and two further copies of it can stay in memory to save time."""
        size = self.outer.parameters.nbytes
        return spool.is_large(size) and 2 * size <= self.cache_bytes

    @property
    def _base(self) -> Base:
        return Base(self.histories[0].hashes[0], self.histories[0].version, self.outer.parameters)

    @property
    def correction(self) -> Correction:
        return Correction(anchor=self.outer.parameters, adjust_gradient=self.outer.adjust_gradient)

    @property
    def is_alone(self) -> bool:
        """Whether the latest round had no other peer. The local parameters are then the better model."""
        return all(len(history.members) < 2 for history in self.histories)

    @property
    def _own_is_best(self) -> bool:
        """This peer trains alone, and has taken steps since the last average."""
        averaged_at = min(history.version for history in self.histories)
        has_moved = max(self.step, self.learner.trained) > averaged_at
        return self.traits.needs_gradients and self.is_alone and has_moved

    def mean_size(self, fragment: int, members: int) -> int:
        """Return the length of the vector that a round with this many members produces."""
        gathered = members * self.spec.local_steps
        return gathered if self.traits.gathers else self.fragments.size(fragment)

    # --- on the compute thread ---

    def train(self, step: int) -> TrainedBatch:
        """Train local step `step`, counted from 0."""
        return self.inner.train(step, self._base, self.correction)

    def outer_gradient(self, fragment: int) -> Tensor:
        """Return the outer gradient of a fragment. Raises NonFiniteError."""
        if (recycled := self._recycled.pop(fragment, None)) is not None:
            return self.outer.outer_gradient(self.learner.flat, fragment, out=recycled)
        fits = self._spare_bytes is None or 4 * self.fragments.size(fragment) <= self._spare_bytes
        return self.outer.outer_gradient(
            self.learner.flat, fragment, None if fits else self._folder
        )

    def propose(self, fragment: int, *, alone: bool = False) -> Tensor:
        """Return the outer gradient as it is sent; uncompressed if alone. Raises NonFiniteError."""
        if (measured := self.inner.measurements()) is not None:
            return measured
        gradient = self.outer_gradient(fragment)
        proposal = None if alone else self.outer.propose(fragment, gradient)
        self._proposed[fragment] = gradient, proposal
        return gradient if proposal is None else proposal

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
        """Do the outer step of a fragment. Raises NonFiniteError; then nothing has changed.

        The memory of the round's proposal may be reused.
        """
        outer = self.outer
        gradient, proposal = self._proposed.pop(fragment, (None, None))
        local = self.learner.flat
        since = None
        if overlapped and self.spec.recipe and gradient is not None:
            # Steps during the round count in the next one (CO2, arXiv:2401.16265).
            is_free = self.traits.streams and mean is not gradient
            out = gradient if is_free else spool.empty(len(gradient), gradient.dtype, self._folder)
            since = outer.outer_gradient_since(local, fragment, gradient, out=out)
        before = self.histories[fragment]
        self.step_outer(outer, fragment, mean, before, history, last=last, rates=rates)
        if proposal is not None:
            self.outer.settle(fragment, proposal)
        self.histories[fragment] = history
        if fragment == 0:
            self.ancestry = self.ancestry.after(
                history.version,
                history.hashes[0],
                history.members,
                is_new_group=history.members != before.members,
            )
        kept = self.spec.kept_share(overlapped=overlapped and self.inner.keeps_progress)
        self.outer.mix_into(local, fragment, kept=kept, since=since)
        if gradient is not None and self.traits.streams and self.keeps_buffers:
            self._recycled[fragment] = gradient
        self.inner.applied(history)
        self.inner.restart(self._base)

    def step_outer(
        self,
        outer: OuterMethod,
        fragment: int,
        mean: Vector,
        before: History,
        after: History,
        *,
        last: bool,
        rates: OuterRates | None,
    ) -> None:
        """Apply a round's mean to the outer state, or on any thread to a `shared_copy` of it."""
        update: Any = self.inner.update_of(mean, before, after)  # a `Tensor`, or sliced like one
        outer.step(fragment, update if self.traits.streams else update[:], last=last, rates=rates)

    def adopt(
        self,
        fragment: int,
        state: Mapping[str, Tensor],
        history: History,
        *,
        counted: Tensor | None = None,
    ) -> None:
        """Replace a fragment's outer state by a member's. On NonFiniteError nothing has changed."""
        gradient, proposal = self._proposed.get(fragment, (None, None))
        counted = counted if self.inner.keeps_progress else None
        sent = gradient if counted is proposal else counted
        self.outer.adopt(fragment, state, self.learner.flat, counted=sent)
        self._proposed.pop(fragment, None)
        if counted is not None and counted is proposal:
            self.outer.settle(fragment, counted)
        self.histories[fragment] = history
        self.inner.recall({name: bytes(state[name].tolist()) for name in self.inner.shared()})
        if not self.inner.keeps_progress:
            self.take_outer(fragment)

    def take_outer(self, fragment: int) -> None:
        """Set a fragment of the local parameters to the outer ones, keeping the optimizer state."""
        self.outer.mix_into(self.learner.flat, fragment, kept=0.0)
        self.inner.restart(self._base)

    def roll_back(self) -> None:
        """Restart from the outer parameters, with a new optimizer state."""
        self._proposed.clear()
        for vector in self.outer.private().values():
            vector.zero_()
        self.learner.replace_parameters(self.outer.parameters)
        self.inner.restart(self._base)

    def evaluate(
        self, retain: Callable[[int, float, Tensor], None] = lambda *_: None
    ) -> Evaluation | None:
        """Evaluate the parameters that an export would write, and generate a sample.

        Args:
          retain: called with their step, their loss and the parameters (n,) themselves.
        """
        if (evaluator := self.learner.evaluator) is None:
            return None
        if self._own_is_best:
            evaluation = evaluator.evaluate(writes=True)
            step = max(self.step, self.learner.trained)
            parameters = self.learner.flat
        else:
            evaluation = evaluator.evaluate_on(self.outer.parameters, writes=True)
            step = self.version
            parameters = self.outer.parameters
        if evaluation.has_loss:
            retain(step, evaluation.loss, parameters)
        return evaluation

    def best(self) -> tuple[int, Tensor]:
        """Return the step and a copy (n,) of the parameters that an export writes."""
        if self._own_is_best:
            return self.step, spool.clone(self.learner.flat, self._folder).float()
        return self.version, spool.clone(self.outer.parameters, self._folder)

    def state(self, fragment: int, *, copy: bool = True) -> tuple[int, Mapping[str, Tensor]]:
        """Return version and tensors of a fragment's outer state, as members fetch it."""
        history = self.histories[fragment]
        tensors = self.outer.state(fragment, copy=copy)
        members = len(history.plan.shares) if history.plan else 0
        if type(self.outer) is Outer and not self.spec.uses_momentum(members):
            # Chunks of zeros are not downloaded.
            tensors["momentum"] = torch.zeros(1).expand_as(tensors["momentum"])
        tensors |= history.tensors(with_plan=bool(self.spec.recipe))
        for name, raw in self.inner.shared().items():
            tensors[name] = torch.tensor(list(raw), dtype=torch.uint8)
        return history.version, tensors

    def whole(self, *, copy: bool = True) -> tuple[int, Mapping[str, Tensor]]:
        """Return version and tensors of the whole outer state, as it is kept on disk."""
        views = self.learner.layout.views
        tensors = {
            f"{group}/{name}": view
            for group, vector in self.outer.vectors().items()
            for name, view in views(vector.clone() if copy else vector).items()
        }
        return self.version, tensors | {STEP: torch.tensor(self.version, dtype=torch.int64)}

    def live(self) -> tuple[int, Mapping[str, Tensor]]:
        """Return `whole` as views of the state itself."""
        return self.whole(copy=False)

    def load(self, tensors: Mapping[str, Tensor], histories: Sequence[History]) -> None:
        """Load the whole outer state, and restart the local model from it."""
        for group, vector in self.outer.vectors().items():
            self.learner.layout.fill(vector, tensors, prefix=f"{group}/")
        self.histories = list(histories)
        self.roll_back()

    def resume_local(self, schedule: Schedule, first_step: int, *, settled: bool) -> None:
        """Account for the steps in a loaded local model that have not been averaged yet.

        Args:
          settled: the peer left gracefully, so none of them can be in another peer's mean.
        """
        self.step = self.learner.trained
        since = [max(history.version, first_step) for history in self.histories]
        self.trained = [max(0, self.step - step) for step in since]
        if not settled:
            plan = self.histories[0].plan
            self.maybe_submitted = {
                index: (
                    plan.version if plan else schedule.next_due(index, step),
                    self.outer_gradient(index),
                )
                for index, step in enumerate(since)
            }

    # --- anywhere ---

    def note(self) -> dict[str, Any]:
        """Return the checkpoint metadata that `recall` restores."""
        members = [b"".join(history.members) for history in self.histories]
        plan = self.histories[0].plan
        note = {MEMBERS: members, _ANCESTRY: encode(self.ancestry), **self.inner.shared()}
        return note | ({PLAN: to_bytes(plan)} if plan else {})

    def recall(self, note: Mapping[str, Any]) -> None:
        """Restore what `note` returned. Checkpoints of earlier releases may lack any key."""
        if PLAN in note:
            self.histories = [
                replace(self.histories[0], plan=from_bytes_untrusted(Plan, note[PLAN]))
            ]
        if MEMBERS in note:
            self.histories = [
                replace(history, members=tuple(split_names(joined)))
                for history, joined in zip(self.histories, note[MEMBERS], strict=True)
            ]
        self.inner.recall(note)
        first = self.histories[0]
        self.ancestry = Ancestry.of(first.version, first.hashes[0], first.members)
        with suppress(KeyError, SchemaError):
            self.ancestry = decode(Ancestry, note[_ANCESTRY])

    @property
    def version(self) -> int:
        """The latest step at which any fragment was averaged."""
        return max(history.version for history in self.histories)

    @property
    def base(self) -> bytes:
        """The lineage hashes of the outer state from which the local model started."""
        return b"".join(history.hashes[0] for history in self.histories)

    def kept(self) -> list[Fragment]:
        """Return the fragments' initial state for the core."""
        found = []
        for index, history in enumerate(self.histories):
            fragment = Fragment(
                history.version, history.hashes, trained=self.trained[index], plan=history.plan
            )
            if index in self.maybe_submitted:
                fragment.submitted = fragment.trained
                fragment.may_count = self.maybe_submitted[index][0]
            found.append(fragment)
        return found


def _initial(local: Tensor | MixedVector, folder: Path | None) -> Tensor:
    """Return the first outer parameters. With 16-bit experts, all vectors like them are files."""
    if isinstance(local, Tensor):
        return local
    return spool.gathered(local, spool.offloaded(len(local), local.dtype, folder))
