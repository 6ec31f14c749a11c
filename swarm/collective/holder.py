"""A peer's own model and the outer state, and everything that is done to them: on the compute thread, one job at a time."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from murmura.protocols.averaging.messages import MEMBERS_MAX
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
_LINE_BYTES: Final = 16
_MEMBER_BYTES: Final = NAME_BYTES


@dataclass(frozen=True, slots=True)
class History:
    """What a fragment's outer state is called."""

    version: int = 0
    lines: tuple[bytes, ...] = (FIRST_LINE,)
    members: tuple[bytes, ...] = ()
    """Whose outer gradients were in its newest round: `member_name` of each."""
    plan: Plan | None = None


class Holder:
    """The model of one peer.

    Args:
      learner: with the run's initial parameters, which are the outer ones of all peers.
      folder: where large temporary vectors are spooled.
      room_bytes: spare memory. An outer gradient that exceeds it is spooled too, at the cost of a write per round.
    """

    def __init__(
        self,
        learner: Learner,
        spec: CollectiveSpec,
        method: type[OuterMethod] | None = None,
        folder: Path | None = None,
        room_bytes: int | None = None,
    ) -> None:
        self._folder = folder
        self._room_bytes = room_bytes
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
        """Written on the compute thread together with the state they name."""
        self.step = 0
        """Local steps of the run that are behind the own model: the core's, kept over its restarts."""
        self.trained = [0] * len(names)
        """Of these, by fragment, those that are in no average yet."""
        self.unsure: dict[int, tuple[int, Tensor]] = {}
        """What an earlier life may have handed in before it was killed, by fragment, and the version of that round."""
        self._proposed: dict[int, tuple[Tensor, Tensor | None]] = {}
        """By fragment: the outer gradient of the current round, and what was sent for it."""

    @property
    def is_alone(self) -> bool:
        """Nobody else's work is in the outer parameters: the own ones are the better model."""
        return all(len(history.members) < 2 for history in self.histories)

    @property
    def _own_is_best(self) -> bool:
        """This peer trains alone, and has taken steps since the last average."""
        averaged_at = min(history.version for history in self.histories)
        return self.is_alone and max(self.step, self.learner.trained) > averaged_at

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
        """Tell whether a peer's work counts already."""
        return True

    def weight(self, steps: float) -> float:
        """Return what an outer gradient counts, in which the core takes so many steps to be."""
        return steps * (self.quota.weight if self.quota else 1.0)

    def used(self, members: Sequence[PeerID], said: Sequence[float]) -> list[float]:
        """Return the weights with which these members' updates enter the mean."""
        return list(said)

    def difference(self, fragment: int) -> Tensor:
        """Return the outer gradient of a fragment. Raises NonFiniteError."""
        fits = self._room_bytes is None or 4 * self.fragments.size(fragment) <= self._room_bytes
        return self.outer.difference(self.learner.flat, fragment, None if fits else self._folder)

    def propose(self, fragment: int, *, alone: bool = False) -> Tensor:
        """Return this peer's contribution to a round; alone, nothing is compressed. Raises NonFiniteError."""
        gradient = self.difference(fragment)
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
            since = outer.difference_since(local, fragment, gradient, out=out)
        if type(outer) is Outer:
            outer.step(fragment, mean, last=last, rates=rates)
        else:  # other methods may need the whole mean at once
            outer.step(fragment, mean[:], last=last, rates=rates)
        if proposal is not None:
            self.outer.settle(fragment, proposal)
        self.histories[fragment] = history
        kept = self.spec.kept_share(overlapped=overlapped)
        self.outer.mix_into(local, fragment, kept=kept, since=since)

    def adopt(
        self,
        fragment: int,
        state: Mapping[str, Tensor],
        history: History,
        *,
        counted: Tensor | None = None,
    ) -> None:
        """Take a member's outer state of a fragment. Raises NonFiniteError; then nothing has changed."""
        gradient, proposal = self._proposed.get(fragment, (None, None))
        sent = gradient if counted is proposal else counted
        self.outer.adopt(fragment, state, self.learner.flat, counted=sent)
        self._proposed.pop(fragment, None)
        if counted is not None and counted is proposal:
            self.outer.settle(fragment, counted)
        self.histories[fragment] = history

    def take_outer(self, fragment: int) -> None:
        """Set a fragment of the own model to the outer parameters; the optimizer keeps its state."""
        self.outer.mix_into(self.learner.flat, fragment, kept=0.0)

    def roll_back(self) -> None:
        """Go on from the outer parameters, with a new optimizer state."""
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
            retain(max(self.step, self.learner.trained), evaluation.loss, self.learner.flat)
        else:
            evaluation = self.learner.evaluate_on(self.outer.parameters, writes=True)
            retain(self.version, evaluation.loss, self.outer.parameters)
        return evaluation

    def best(self) -> tuple[int, Tensor]:
        """Return a copy of the best parameters that there are (n,), and the step that they are at."""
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
        """Go on from a whole outer state; the own model begins there."""
        layout = self.learner.hosted.layout
        for group, vector in self.outer.vectors().items():
            for name, view in layout.views(vector).items():
                spool.copy_into(view, tensors[f"{group}/{name}"])
        self.histories = list(histories)
        self.roll_back()

    def goes_on(self, schedule: Schedule, first_step: int, *, settled: bool) -> None:
        """The own model was loaded: it has learned more since the newest average, or since the run began at `first_step`.

        Args:
          settled: none of that is in anybody's average.
        """
        self.step = self.learner.trained
        since = [max(history.version, first_step) for history in self.histories]
        self.trained = [max(0, self.step - step) for step in since]
        if not settled:
            plan = self.histories[0].plan
            self.unsure = {
                index: (
                    plan.version if plan else schedule.next_due(index, step),
                    self.difference(index),
                )
                for index, step in enumerate(since)
            }

    # --- anywhere ---

    def note(self) -> dict[str, Any]:
        """Return what else belongs to the whole outer state; for `recall`."""
        members = [b"".join(history.members) for history in self.histories]
        plan = self.histories[0].plan
        return {MEMBERS: members, **({PLAN: to_bytes(plan)} if plan else {})}

    def recall(self, note: Mapping[str, Any]) -> None:
        """Take what `note` returned before the node was started anew; older ones have nothing of it."""
        if PLAN in note:
            self.histories = [
                replace(self.histories[0], plan=from_bytes_untrusted(Plan, note[PLAN]))
            ]
        if MEMBERS in note:
            self.histories = [
                replace(history, members=tuple(_cut_names(joined)))
                for history, joined in zip(self.histories, note[MEMBERS], strict=True)
            ]

    @property
    def version(self) -> int:
        """Of the whole outer state: the step after which a fragment was averaged last."""
        return max(history.version for history in self.histories)

    @property
    def base(self) -> bytes:
        """Name the outer state that the own model goes on from."""
        return b"".join(history.lines[0] for history in self.histories)

    def kept(self) -> list[Fragment]:
        """Return what the core must know of the fragments when it begins."""
        found = []
        for index, history in enumerate(self.histories):
            fragment = Fragment(
                history.version, history.lines, trained=self.trained[index], plan=history.plan
            )
            if index in self.unsure:
                fragment.handed_in, fragment.may_count = fragment.trained, self.unsure[index][0]
            found.append(fragment)
        return found


def history_untrusted(version: int, tensors: Mapping[str, Tensor]) -> History:
    """Read what a fetched state is called. Raises RemoteProtocolError."""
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
