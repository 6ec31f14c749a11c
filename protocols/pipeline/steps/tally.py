"""The tally: the microbatches in one member's gradient of one step. Each counts at most once, even if requests repeat.

Rules:
  - The gradient only accumulates. It is discarded as a whole when the member is fenced.
  - Every request to count carries an *attempt*. A member serves each attempt once, and none below the highest that it
    has seen for that microbatch, so a repeated, late or superseded request cannot count.
  - "void" is a promise: the microbatch is not counted here, and never will be under this attempt or an earlier one.

    absent --begin--> counting --finish(True)--> counted
                          '-----finish(False)--> absent
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from murmura.protocols.pipeline.view import ids_of
from murmura.protocols.wire.replies import ErrorCode


@dataclass(frozen=True, slots=True, order=True)
class Attempt:
    """Orders all requests to count one microbatch: first by lease, then by the trainer's own numbering."""

    generation: int
    number: int


class Work(enum.Enum):
    """What a member does with a request it admits."""

    COUNT = "count"
    """Compute, and add the gradient."""
    RECOMPUTE = "recompute"
    """Compute only for the adjacent stages: the microbatch is counted already, or counting was not requested."""


class Settled(enum.Enum):
    """A member's answer about an attempt whose reply was lost."""

    VOID = "void"
    COUNTED = "counted"
    PENDING = "pending"
    """It is being computed now: ask again when it is finished."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why a request was refused. Nothing was counted, and nothing will be under its attempt.

    The exception is "step-ahead", which is not recorded: a later copy of the request may find its step open.
    """

    code: ErrorCode
    reason: str
    retry_after_s: float | None = None


class Tally:
    """One member's tally of one step.

    Args:
      step: The optimizer step being accumulated.
      microbatches: The number of microbatches in the step.
    """

    __slots__ = ("_counting", "_floors", "counted", "fences", "frozen", "microbatches", "step")

    def __init__(self, step: int, microbatches: int) -> None:
        self.step = step
        self.microbatches = microbatches
        self.counted = 0
        self.frozen = False
        self.fences = 0
        """Incremented when the gradient is discarded. Work that started earlier may finish, but does not count."""
        self._counting: dict[int, int] = {}
        self._floors: dict[int, Attempt] = {}

    @property
    def busy(self) -> bool:
        """Whether a microbatch that will count is being computed."""
        return bool(self._counting)

    def begin(self, step: int, microbatch: int, attempt: Attempt, *, count: bool) -> Work | Refusal:
        """Decide what to do with a request, as its computation starts."""
        if step < self.step:
            return Refusal(
                "step-passed", f"step {step} is committed; this node works on {self.step}"
            )
        if step > self.step:
            return Refusal("step-ahead", f"this node works on step {self.step}, not yet {step}")
        if not 0 <= microbatch < self.microbatches:
            return Refusal("bad-request", f"step {step} has {self.microbatches} microbatches")
        if not count:
            return Work.RECOMPUTE
        floor = self._floors.get(microbatch)
        if floor is not None and attempt <= floor:
            return Refusal("overtaken", f"microbatch {microbatch} has a later attempt")
        self._floors[microbatch] = (
            attempt  # even if it is refused below: a late copy must not count
        )
        if self.frozen:
            return Refusal("busy", "the step is being committed", retry_after_s=0.05)
        if self.counted >> microbatch & 1:
            return Work.RECOMPUTE
        if microbatch in self._counting:
            return Refusal("busy", f"microbatch {microbatch} is being computed", retry_after_s=0.05)
        self._counting[microbatch] = self.fences
        return Work.COUNT

    def finish(self, microbatch: int, *, added: bool) -> bool:
        """Record the end of a COUNT computation and whether its gradient was added. Return whether it counts."""
        fences = self._counting.pop(microbatch)
        if not added or fences != self.fences:
            return False
        self.counted |= 1 << microbatch
        return True

    def settle(self, microbatch: int, attempt: Attempt) -> Settled:
        """Close an attempt. After this answer, neither it nor an earlier one can start counting."""
        if not 0 <= microbatch < self.microbatches:
            return Settled.VOID  # store no floor, so that non-members cannot grow this table
        floor = self._floors.get(microbatch)
        if floor is None or floor < attempt:
            self._floors[microbatch] = attempt
        if self.counted >> microbatch & 1:
            return Settled.COUNTED
        return Settled.PENDING if microbatch in self._counting else Settled.VOID

    def claim(self, ids: int, generation: int) -> tuple[int, int]:
        """Close all attempts under older leases of `ids`, and return the counted and pending subsets."""
        before = Attempt(generation, -1)
        known = ids & ((1 << self.microbatches) - 1)
        answers = {microbatch: self.settle(microbatch, before) for microbatch in ids_of(known)}
        counted = sum(1 << index for index, answer in answers.items() if answer is Settled.COUNTED)
        pending = sum(1 << index for index, answer in answers.items() if answer is Settled.PENDING)
        return counted, pending

    def fence(self) -> None:
        """Clear the tally, because the gradient is discarded."""
        self.counted = 0
        self.frozen = False
        self.fences += 1
