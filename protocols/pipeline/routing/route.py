"""The route of one microbatch: forward through the stages, then backward, counted once at each stage.

This is the bookkeeping of `trainer`, and tracks only which tensors exist. `input s` is the input of stage s, and
`gradient s` is the gradient of the loss with respect to its output. The last stage computes the loss, so it needs none.
Tensors are kept until the step commits, so that any call can be repeated. A tensor that is lost with its holder is
recomputed by the stage that produced it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Literal, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.grants import Grant
from murmura.protocols.pipeline.steps.tally import Attempt

Kind: TypeAlias = Literal["forward", "backward", "loss", "evaluate"]


@dataclass(frozen=True, slots=True)
class Hop:
    """The next request that a route needs."""

    kind: Kind
    stage: int
    count: bool


@dataclass(frozen=True, slots=True)
class CountedAt:
    """A member reported that it counted the microbatch, when it knew the records up to `index`."""

    peer: PeerID
    index: int


@dataclass(frozen=True, slots=True)
class Unsettled:
    """A request to count with an unknown outcome. It must be settled before another replica may count."""

    peer: PeerID
    incarnation: int
    attempt: Attempt


@dataclass(slots=True)
class Backoff:
    """Exponential backoff between retries. New information resets it."""

    at_s: float = -math.inf
    _failures: int = 0

    def wait(self, now_s: float, *, first_s: float, longest_s: float) -> float:
        """Record a failure, and return how long to wait."""
        pause_s = min(longest_s, first_s * 2.0 ** min(self._failures, 32))
        self._failures += 1
        self.at_s = now_s + max(first_s, pause_s)
        return self.at_s - now_s

    def reset(self) -> None:
        self.at_s = -math.inf
        self._failures = 0


@dataclass(slots=True)
class Route:
    """The progress of one microbatch.

    Args:
      microbatch: Its bit in the lease. Validation microbatches are numbered after those for training.
      grant: The lease that allows it to be counted.
      held_out: It is for validation, and takes only the forward pass.
    """

    microbatch: int
    stages: int
    grant: Grant
    held_out: bool
    began_s: float = math.inf
    """When it was assigned, if no work had been done on it; otherwise inf."""
    inputs: set[int] = field(default_factory=lambda: {0})
    """Stages whose input is known."""
    gradients: set[int] = field(default_factory=set)
    forwarded: dict[int, PeerID] = field(default_factory=dict)
    """The replica that ran each stage's forward pass, and may have cached its activations."""
    counted: dict[int, CountedAt] = field(default_factory=dict)
    unsettled: dict[int, Unsettled] = field(default_factory=dict)
    voided: set[int] = field(default_factory=set)
    """Stages whose count of this microbatch was voided once."""
    doubtful: dict[int, set[PeerID]] = field(default_factory=dict)
    """Stages whose count was voided again, with the replicas to query first. Another trainer may have had the microbatch
    counted meanwhile, and a duplicate would get one of the two replicas fenced again.
    """
    evaluated: float | None = None
    asking: int | None = None
    """The call in flight; a route makes one at a time."""
    retry: Backoff = field(default_factory=Backoff)
    attempts: int = 0

    @property
    def generation(self) -> int:
        return self.grant.generation

    def next_attempt(self) -> Attempt:
        self.attempts += 1
        return Attempt(self.generation, self.attempts)

    @property
    def finished(self) -> bool:
        if self.held_out:
            return self.evaluated is not None
        return len(self.counted) == self.stages

    def next_hop(self) -> Hop | None:
        """Return the next request, once no attempt is unsettled. None means that the route is finished."""
        if self.finished:
            return None
        last = self.stages - 1
        if self.held_out:
            return self._forward_to(last) or Hop("evaluate", last, count=False)
        lowest = min(stage for stage in range(self.stages) if stage not in self.counted)
        stage = last
        while stage > lowest and stage in self.counted and stage - 1 in self.gradients:
            stage -= 1
        kind: Kind = "loss" if stage == last else "backward"
        return self._forward_to(stage) or Hop(kind, stage, count=stage not in self.counted)

    def _forward_to(self, stage: int) -> Hop | None:
        """Return the next forward pass needed for a stage's input, or None if that is known."""
        if stage in self.inputs:
            return None
        known = max(below for below in self.inputs if below < stage)
        return Hop("forward", known, count=False)
