"""Short text samples that a model generates during training."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeVar

from murmura.protocols.status.mode import SampleRow
from murmura.swarm.inputs.kinds.models.base import Writer
from murmura.swarm.runtime.planning.watching import SAMPLE_SHARE

LENGTH_BYTES: Final = 160
SECONDS_MAX: Final = 5.0
"""The time limit of a sample, which a large model therefore cuts short."""
SECONDS_MIN: Final = 2.0
"""That limit at the start of a run."""
_PROMPT_MAX: Final = 48
_SEED: Final = 0
"""Fixed, so that samples differ only by what the model has learned."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Sample:
    """Generated text. It is untrusted, and must be displayed as plain text."""

    prompt: str
    """The prompt, from the run's data."""
    text: str

    def status(self, step: int) -> SampleRow:
        return {"step": step, "prompt": self.prompt, "text": self.text}


class Turns:
    """Limits how often samples are generated, so that they hardly delay training."""

    def __init__(self) -> None:
        self._next_s = 0.0

    def take(self, write: Callable[[], T], *, last: bool) -> T | None:
        """Generate a sample if one is due.

        Args:
          last: this is the final model, which always generates one.
        """
        began_s = time.perf_counter()
        if began_s < self._next_s and not last:
            return None
        sample = write()
        ended_s = time.perf_counter()
        self._next_s = ended_s + (ended_s - began_s) / SAMPLE_SHARE
        return sample


def seconds_after(training_s: float) -> float:
    """Return the time limit for the samples of one evaluation."""
    return min(SECONDS_MAX, max(SECONDS_MIN, SAMPLE_SHARE * training_s))


def beginning(text: str) -> str:
    """Return some whole words of a piece of text."""
    words = text.split()
    whole = " ".join(words[1:-1] if len(words) > 3 else words)
    cut = whole[:_PROMPT_MAX]
    return cut if cut == whole else cut.rpartition(" ")[0] or cut


def write_sample(writer: Writer, prompt: str, *, seconds_max: float | None = None) -> Sample:
    """Continue a prompt within a time limit, and mark a cut by it. Line breaks become spaces."""
    began_s = time.perf_counter()
    written = ""
    for piece in writer.written(prompt, length=LENGTH_BYTES, seed=_SEED):
        written += piece
        if time.perf_counter() > began_s + (seconds_max or SECONDS_MAX):
            written += "\N{HORIZONTAL ELLIPSIS}"
            break
    return Sample(prompt, " ".join(written.split())[:LENGTH_BYTES])
