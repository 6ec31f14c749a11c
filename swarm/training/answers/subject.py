"""What the final score needs of a model, whether it is whole or in stages. All calls block."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from murmura.swarm.training.answers.asking import Replies
from murmura.swarm.training.answers.questions import Question


@dataclass(frozen=True, slots=True)
class Reading:
    """The result of one forward pass over a row that includes its answer (teacher forcing)."""

    nats: float
    """The summed loss of the learned tokens."""
    is_exact: bool | None
    """Whether greedy decoding gives exactly those tokens; None if the pass does not show it."""


Read: TypeAlias = Callable[[Sequence[list[int]]], Sequence[Reading]]
"""Takes rows of tokens, with `~t` for those that are not learned."""
Ask: TypeAlias = Callable[[Sequence[Question], float], Replies | None]
"""Answers questions until a deadline in `time.monotonic`. None means that none has ended."""


@dataclass(frozen=True, slots=True)
class Subject:
    read: Read
    ask: Ask
    batch_rows: int
    """The most questions that `ask` takes."""
