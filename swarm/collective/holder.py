"""A peer's local model and outer state. Operations run on the compute thread, one at a time."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from murmura.protocols.averaging.messages import MEMBERS_MAX
from murmura.protocols.collective.ancestry import Ancestry
from murmura.protocols.collective.events import StepWork
from murmura.protocols.collective.fragments import Schedule, cut
from murmura.protocols.collective.messages import HISTORY_MAX
from murmura.protocols.collective.plan import (
    PLAN_BYTES,
    OuterRates,
    Plan,
    from_bytes_untrusted,
    to_bytes,
)
from murmura.protocols.collective.plan import member_name as member_name
from murmura.protocols.collective.rounds import FIRST_LINE, Fragment
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.run.quota import Quota
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.protocols.verification.probation import NAME_BYTES
from murmura.swarm.averaging.encoded import Vector
from murmura.swarm.collective.method import OuterMethod
from murmura.swarm.collective.methods import method_named
from murmura.swarm.collective.outer import Fragments, Outer
from murmura.swarm.hosting import spool
from murmura.swarm.hosting.module import STEP
from murmura.swarm.learner.learner import Learner, TrainedBatch
from murmura.swarm.learner.task import Evaluation

MOMENTUM: Final = "momentum"
PLAN: Final = "plan"
LINES: Final = "lines"
MEMBERS: Final = "members"
ANCESTRY: Final = "ancestry"
_LINE_BYTES: Final = 16
_MEMBER_BYTES: Final = NAME_BYTES


@dataclass(frozen=True, slots=True)
class History:
    """The identity of a fragment's outer state: its version and its recent lineage hashes."""

    version: int = 0
    lines: tuple[bytes, ...] = (FIRST_LINE,)
    members: tuple[bytes, ...] = ()
    """The `member_name` of each peer whose outer gradient was in the latest round."""
    plan: Plan | None = None


class Holder:
    """Holds the local model and the outer state of one peer.

    Args:
      learner: has the run's initial parameters, which become the outer parameters.
      folder: where large temporary vectors are spooled.
      spare_bytes: spare memory. A larger outer gradient is spooled, at one write per round.
    """

    rounds_kept = HISTORY_MAX - 1
    """The most rounds that other peers can replay; see `swarm.collective.replay`."""

    def __init__(
        self,
        learner: Learner,
        spec: CollectiveSpec,
        method: type[OuterMethod] | None = None,
        folder: Path | None = None,
        spare_bytes: int | None = None,
    ) -> None:
        self._folder = folder
        self._spare_bytes = spare_bytes
        named = [(name, parameter.numel()) for name, parameter in learner.named_parameters()]
        names = cut(named, count=spec.fragments, order=spec.order)
        self.learner = learner
        self.spec = spec
        self.quota: Quota | None = None
        self.training_seconds = 0.0
        """Wall time of this process's training steps, without evaluation."""
        self.fragments = Fragments(learner.hosted.layout, names)
        self.outer = (method or method_named(spec.method))(spec, self.fragments, learner.flat)
        self.histories = [History() for _ in names]
        """Updated on the compute thread together with the outer state."""
        self.ancestry = Ancestry.of(0, FIRST_LINE)
        self.step = 0
        """The run's step, copied from the core so that it survives a restart of the core."""
        self.trained = [0] * len(names)
        """By fragment: local steps that have not been averaged yet."""
        self.maybe_submitted: dict[int, tuple[int, Tensor]] = {}
        """By fragment: a round's version, and the outer gradient possibly submitted before a crash."""
        self._proposed: dict[int, tuple[Tensor, Tensor | None]] = {}
        """By fragment: the outer gradient of the current round, and what was sent for it."""

    @property
    def is_alone(self) -> bool:
        """Whether the latest round had no other peer. The local parameters are then the better model."""
        return all(len(history.members) < 2 for history in self.histories)

    @property
    def _own_is_best(self) -> bool:
        """This peer trains alone, and has taken steps since the last average."""
        averaged_at = min(history.version for history in self.histories)
        return self.is_alone and max(self.step, self.learner.trained) > averaged_at

    def mean_size(self, fragment: int, members: int) -> int:
        """Return the length of the vector that a round with this many members produces."""
        return self.fragments.size(fragment)

    # --- on the compute thread ---

    def train(self, step: int) -> TrainedBatch:
        """Train local step `step`, counted from 0."""
        self.learner.trained = step
        return self.learner.train_batch()

    def train_work(self, step: int, work: StepWork) -> TrainedBatch:
        """Train one batch of an adaptive run, which has then completed its step `step`."""
        trained = self.learner.train_samples(
            work.positions, progress=work.progress, scale=work.lr_scale
        )
        self.learner.trained = step + 1
        return trained

    def is_used(self, peer: PeerID) -> bool:
        """Tell whether a peer's outer gradients are used. In a verified run, that follows
        probation.
        """
        return True

    def weight(self, steps: float) -> float:
        """Return the weight in the mean of an outer gradient of `steps` local steps."""
        return steps * (self.quota.weight if self.quota else 1.0)

    def used(self, members: Sequence[PeerID], said: Sequence[float]) -> list[float]:
        """Return the effective weights of the members' outer gradients, given the stated ones."""
        return list(said)

    def outer_gradient(self, fragment: int) -> Tensor:
        """Return the outer gradient of a fragment. Raises NonFiniteError."""
        fits = self._spare_bytes is None or 4 * self.fragments.size(fragment) <= self._spare_bytes
        return self.outer.outer_gradient(
            self.learner.flat, fragment, None if fits else self._folder
        )

    difference = outer_gradient
    """Its name in an earlier release."""

    def propose(self, fragment: int, *, alone: bool = False) -> Tensor:
        """Return the outer gradient as it is sent; uncompressed if alone. Raises NonFiniteError."""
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
        local, since = self.learner.flat, None
        if overlapped and self.spec.recipe and gradient is not None:
            # Steps during the round count in the next one (CO2, arXiv:2401.16265).
            is_free = type(outer) is Outer and mean is not gradient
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
                history.lines[0],
                history.members,
                is_new_group=history.members != before.members,
            )
        kept = self.spec.kept_share(overlapped=overlapped)
        self.outer.mix_into(local, fragment, kept=kept, since=since)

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
        """Apply a round's mean to the outer state, or on any thread to an `outer_copy`."""
        if type(outer) is Outer:
            outer.step(fragment, mean, last=last, rates=rates)
        else:  # other methods may need the whole mean at once
            outer.step(fragment, mean[:], last=last, rates=rates)

    def outer_copy(self) -> OuterMethod:
        """Return a copy of the outer state, on which rounds can be replayed."""
        return self.outer.shared_copy()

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
        sent = gradient if counted is proposal else counted
        self.outer.adopt(fragment, state, self.learner.flat, counted=sent)
        self._proposed.pop(fragment, None)
        if counted is not None and counted is proposal:
            self.outer.settle(fragment, counted)
        self.histories[fragment] = history

    def take_outer(self, fragment: int) -> None:
        """Set a fragment of the local parameters to the outer ones, keeping the optimizer state."""
        self.outer.mix_into(self.learner.flat, fragment, kept=0.0)

    def roll_back(self) -> None:
        """Restart from the outer parameters, with a new optimizer state."""
        self._proposed.clear()
        for vector in self.outer.private().values():
            vector.zero_()
        self.learner.replace_parameters(self.outer.parameters)

    def evaluate(
        self, retain: Callable[[int, float, Tensor], None] = lambda *_: None
    ) -> Evaluation:
        """Evaluate the parameters that an export would write, and generate a sample.

        Args:
          retain: called with their step, their loss and the parameters (n,) themselves.
        """
        if self._own_is_best:
            evaluation = self.learner.evaluate(writes=True)
            step, parameters = max(self.step, self.learner.trained), self.learner.flat
        else:
            evaluation = self.learner.evaluate_on(self.outer.parameters, writes=True)
            step, parameters = self.version, self.outer.parameters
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
        return history.version, self.outer.state(fragment, copy=copy) | {
            LINES: _packed(history.lines, HISTORY_MAX, _LINE_BYTES),
            MEMBERS: _packed(history.members, MEMBERS_MAX, _MEMBER_BYTES),
            STEP: torch.tensor(history.version, dtype=torch.int64),
            **({PLAN: _plan_tensor(history.plan)} if self.spec.recipe else {}),
        }

    def whole(self, *, copy: bool = True) -> tuple[int, Mapping[str, Tensor]]:
        """Return version and tensors of the whole outer state, as it is kept on disk."""
        views = self.learner.hosted.layout.views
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
        layout = self.learner.hosted.layout
        for group, vector in self.outer.vectors().items():
            for name, view in layout.views(vector).items():
                spool.copy_into(view, tensors[f"{group}/{name}"])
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

    goes_on = resume_local
    """Its name in an earlier release."""

    # --- anywhere ---

    def note(self) -> dict[str, Any]:
        """Return the checkpoint metadata that `recall` restores."""
        members = [b"".join(history.members) for history in self.histories]
        plan = self.histories[0].plan
        note = {MEMBERS: members, ANCESTRY: encode(self.ancestry)}
        return note | ({PLAN: to_bytes(plan)} if plan else {})

    def recall(self, note: Mapping[str, Any]) -> None:
        """Restore what `note` returned. Checkpoints of earlier releases may lack any key."""
        if PLAN in note:
            self.histories = [
                replace(self.histories[0], plan=from_bytes_untrusted(Plan, note[PLAN]))
            ]
        if MEMBERS in note:
            self.histories = [
                replace(history, members=tuple(_cut_names(joined)))
                for history, joined in zip(self.histories, note[MEMBERS], strict=True)
            ]
        first = self.histories[0]
        self.ancestry = Ancestry.of(first.version, first.lines[0], first.members)
        with suppress(KeyError, SchemaError):
            self.ancestry = decode(Ancestry, note[ANCESTRY])

    @property
    def version(self) -> int:
        """The latest step at which any fragment was averaged."""
        return max(history.version for history in self.histories)

    @property
    def base(self) -> bytes:
        """The lineage hashes of the outer state from which the local model started."""
        return b"".join(history.lines[0] for history in self.histories)

    def kept(self) -> list[Fragment]:
        """Return the fragments' initial state for the core."""
        found = []
        for index, history in enumerate(self.histories):
            fragment = Fragment(
                history.version, history.lines, trained=self.trained[index], plan=history.plan
            )
            if index in self.maybe_submitted:
                fragment.submitted, fragment.may_count = (
                    fragment.trained,
                    self.maybe_submitted[index][0],
                )
            found.append(fragment)
        return found


def history_untrusted(version: int, tensors: Mapping[str, Tensor]) -> History:
    """Read the history of a fetched outer state. Raises RemoteProtocolError."""
    lines = _unpacked(tensors[LINES])
    if not lines:
        raise RemoteProtocolError("a fetched outer state has no history")
    plan = _plan_untrusted(version, tensors[PLAN]) if PLAN in tensors else None
    return History(version, lines, _unpacked(tensors[MEMBERS]), plan)


def _plan_tensor(plan: Plan | None) -> Tensor:
    """Return (PLAN_BYTES,) uint8: the encoded plan after its length. States have fixed shapes."""
    raw = to_bytes(plan) if plan else b""
    padded = (len(raw).to_bytes(2, "big") + raw).ljust(PLAN_BYTES, b"\0")
    return torch.frombuffer(bytearray(padded), dtype=torch.uint8)


def _plan_untrusted(version: int, tensor: Tensor) -> Plan | None:
    padded = bytes(tensor.tolist())
    raw = padded[2 : 2 + int.from_bytes(padded[:2], "big")]
    return from_bytes_untrusted(Plan, raw) if version else None


def _cut_names(joined: bytes) -> Iterator[bytes]:
    return (joined[at : at + _MEMBER_BYTES] for at in range(0, len(joined), _MEMBER_BYTES))


def _packed(names: Sequence[bytes], rows: int, width: int) -> Tensor:
    """Return (rows, width) uint8: a name in each row, and zeros in the rest."""
    packed = torch.zeros(rows, width, dtype=torch.uint8)
    for row, name in zip(packed, names, strict=False):
        row.copy_(torch.tensor(list(name), dtype=torch.uint8))
    return packed


def _unpacked(packed: Tensor) -> tuple[bytes, ...]:
    return tuple(name for row in packed if any(name := bytes(row.tolist())))
