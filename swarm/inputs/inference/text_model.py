"""An exported model that continues text. Loads torch."""

from __future__ import annotations

import codecs
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

from torch import nn

from murmura.swarm.inputs.data.sequences import END_OF_FILE
from murmura.swarm.inputs.inference.byte_model import WindowSession, byte_model
from murmura.swarm.inputs.inference.model import LanguageModel
from murmura.swarm.inputs.inference.sampling import TEMPERATURE, drawn, seeded

__all__ = ["TEMPERATURE", "TextModel", "drawn"]


@dataclass(frozen=True, slots=True)
class TextModel:
    """A model written by `murmura export`, ready for text generation.

    Args:
      module: Maps (N, T) bytes to (N, T, 256) next-byte logits.
      context: Context length in bytes.
      run, step: The run and step that it was exported from.
    """

    module: nn.Module
    context: int
    run: str
    step: int

    unit: ClassVar[str] = "byte"
    # What only a `TokenTextModel` has.
    tokenizer: ClassVar[None] = None
    chat: ClassVar[None] = None
    folder: ClassVar[None] = None
    adapters: ClassVar[None] = None

    def generate(
        self,
        prompt: str,
        *,
        length: int = 400,
        temperature: float | None = None,
        seed: int | None = None,
    ) -> str:
        """Return the prompt followed by the model's continuation.

        Args:
          length: Number of bytes to generate. A non-ASCII character takes several.
          temperature: 0 decodes greedily, and 1 samples from the model's distribution. None is 0.8.
          seed: Makes the output reproducible. None uses a random seed.
        """
        added = self.continued(prompt.encode(), length=length, temperature=temperature, seed=seed)
        return prompt + bytes(added).decode("utf-8", "replace")

    def written(
        self,
        prompt: str,
        *,
        length: int,
        temperature: float | None = None,
        seed: int | None = None,
    ) -> Iterator[str]:
        """Yield the text that follows, piece by piece; arguments as for `generate`."""
        text = codecs.getincrementaldecoder("utf-8")("replace")
        for byte in self.continued(
            prompt.encode(), length=length, temperature=temperature, seed=seed
        ):
            yield text.decode(bytes([byte]))
        yield text.decode(b"", final=True)

    def continued(
        self,
        prompt: bytes,
        *,
        length: int,
        temperature: float | None = None,
        seed: int | None = None,
    ) -> Iterator[int]:
        """Yield the bytes that follow, one by one. An empty prompt is the start of a file."""
        session = WindowSession(self.module, self.context)
        generator = seeded(seed)
        temperature = TEMPERATURE if temperature is None else temperature
        new = list(prompt or END_OF_FILE)
        for _ in range(length):
            new = [drawn(session.feed(new), temperature, generator)]
            yield new[0]

    def language_model(self) -> LanguageModel:
        """Return the model in the form that `Completion` takes."""
        return byte_model(partial(WindowSession, self.module, self.context))
