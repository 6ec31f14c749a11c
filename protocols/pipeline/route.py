"""The way of one microbatch: forward through the stages, backward down again, counted once at each.

Pure bookkeeping for protocols.pipeline.trainer. What is known is where the tensors are: `input s` is what stage s
takes, `gradient s` is the loss's gradient with respect to stage s's output (the last stage needs none: it has the
loss). They are kept until the step commits, so any stage can be asked again. One that is gone with whoever kept it is
computed once more, by the stage that had made it.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Literal, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.grants import Grant
from murmura.protocols.pipeline.tally import Attempt

Kind: TypeAlias = Literal["forward", "backward", "loss", "evaluate"]


@dataclass(frozen=True, slots=True)
class Hop:
    """The next request a route needs."""

    kind: Kind
    stage: int
    count: bool


@dataclass(frozen=True, slots=True)
class CountedAt:
    """A member said that it counted us, when it had learned the records up to `index`."""

    peer: PeerID
    index: int


@dataclass(frozen=True, slots=True)
class Unsettled:
    """A request to count whose fate is unknown: the member must be asked before anybody else counts."""

    peer: PeerID
    incarnation: int
    attempt: Attempt


@dataclass(slots=True)
class Backoff:
    """When to ask again: soon at first, then twice as late each time, at once when something new is learned."""

    at_s: float = -math.inf
    _failures: int = 0

    def wait(self, now_s: float, *, first_s: float, longest_s: float) -> float:
        """Note a failure; return how long to wait."""
        pause_s = min(longest_s, first_s * 2.0 ** min(self._failures, 32))
        self._failures += 1
        self.at_s = now_s + max(first_s, pause_s)
        return self.at_s - now_s

    def reset(self) -> None:
        self.at_s = -math.inf
        self._failures = 0


@dataclass(slots=True)
class Route:
    """Where one microbatch is.

    Args:
      microbatch: bit in the lease; from `microbatches of a step` on it is a held-out one, only evaluated.
      grant: the lease by which we may have it counted.
      held_out: forward only.
    """

    microbatch: int
    stages: int
    grant: Grant
    held_out: bool
    began_s: float = math.inf
    """When we were dealt it, with nothing done yet; else inf."""
    inputs: set[int] = field(default_factory=lambda: {0})
    """Stages whose input is known."""
    gradients: set[int] = field(default_factory=set)
    forwarded: dict[int, PeerID] = field(default_factory=dict)
    """Who did the forward of a stage: it may have kept what the backward needs."""
    counted: dict[int, CountedAt] = field(default_factory=dict)
    unsettled: dict[int, Unsettled] = field(default_factory=dict)
    voided: set[int] = field(default_factory=set)
    """Stages whose count of us was void once."""
    doubtful: dict[int, set[PeerID]] = field(default_factory=dict)
    """Stages whose count of us was void again, and the replicas to ask first whether they have us: another trainer may have
    been given us meanwhile, and counting twice would have one of the two fenced again."""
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
        """Return what to ask next, once every fate is settled; None when finished."""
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
        """Return the next forward on the way to a stage's input; None when that is known."""
        if stage in self.inputs:
            return None
        known = max(below for below in self.inputs if below < stage)
        return Hop("forward", known, count=False)
