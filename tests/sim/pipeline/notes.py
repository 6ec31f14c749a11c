"""What the pipeline's world and simulated shell show the checkers besides the events, effects and messages of the cores.

Not frozen: some are made for each microbatch.
"""

from __future__ import annotations

from dataclasses import dataclass

from murmura.protocols.pipeline.routing.trainer_events import (
    AskClaim,
    AskSettle,
    AskStage,
    TrainerEvent,
)
from murmura.protocols.pipeline.steps.tally import Attempt
from murmura.protocols.pipeline.view import Record


@dataclass(slots=True)
class Decided:
    """A peer is the first to learn a record; `before` is the one it follows."""

    record: Record
    before: Record | None


@dataclass(slots=True)
class StateReached:
    """A peer holds the state of a stage after this step."""

    stage: int
    step: int
    state: bytes


@dataclass(slots=True)
class GaveUp:
    """A peer is about to drop its stage's state, because a record let it leave or moved it."""


@dataclass(slots=True)
class LastWritten:
    """A peer that stops has written its stage's state after this step, and knows of nothing that is pending."""

    step: int


@dataclass(slots=True)
class Counted:
    """A member adds a microbatch to its gradient."""

    ask: AskStage


@dataclass(slots=True)
class SaidVoid:
    """A member told a trainer that no attempt up to this one counts here."""

    step: int
    microbatch: int
    attempt: Attempt


@dataclass(slots=True)
class CallEnded:
    """A trainer's question is answered, or given up; it has not been told yet."""

    ask: AskStage | AskSettle | AskClaim
    event: TrainerEvent
