"""Short text samples that a model generates during training."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, Protocol

LENGTH_BYTES: Final = 160
SECONDS_MAX: Final = 5.0
"""A large model writes less: nobody is to wait for it."""
_SHARE: Final = 0.05
"""Of a peer's time."""
_PROMPT_MAX: Final = 48
_SEED: Final = 0
"""The same each time, so that what differs is what was learned."""


@dataclass(frozen=True, slots=True)
class Sample:
    """What a model has written. It may be anything, so it is shown as text and nothing else."""

    prompt: str
    """What it went on from: of the text that is never trained on."""
    text: str


class Turns:
    """When a model writes: now and then, so that training hardly waits for it."""

    def __init__(self) -> None:
        self._next_s = 0.0

    def take(self, write: Callable[[], Sample | None], *, last: bool) -> Sample | None:
        """Let it write if it is time to.

        Args:
          last: it is the outcome that writes, which always does.
        """
        began_s = time.perf_counter()
        if began_s < self._next_s and not last:
            return None
        sample = write()
        ended_s = time.perf_counter()
        self._next_s = ended_s + (ended_s - began_s) / _SHARE
        return sample


class Writer(Protocol):
    """A model that continues text: `swarm.state.text_model`, `swarm.huggingface.text_model`."""

    def written(self, prompt: str, *, length: int, seed: int | None = None) -> Iterator[str]: ...


def beginning(text: str) -> str:
    """Return some whole words of a piece of text."""
    words = text.split()
    whole = " ".join(words[1:-1] if len(words) > 3 else words)
    cut = whole[:_PROMPT_MAX]
    return cut if cut == whole else cut.rpartition(" ")[0] or cut


def write_sample(writer: Writer, prompt: str, *, seconds_max: float | None = None) -> Sample:
    """Let a model go on for a moment; line breaks become spaces."""
    began_s, written = time.perf_counter(), ""
    for piece in writer.written(prompt, length=LENGTH_BYTES, seed=_SEED):
        written += piece
        if time.perf_counter() > began_s + (seconds_max or SECONDS_MAX):
            break
    return Sample(prompt, " ".join(written.split())[:LENGTH_BYTES])
