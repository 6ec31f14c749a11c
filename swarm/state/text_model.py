"""An exported model that continues text. Loads torch."""

from __future__ import annotations

import codecs
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor, nn

from murmura.swarm.data.text import END_OF_FILE
from murmura.swarm.hosting.device import device_of

TEMPERATURE: Final = 0.8


@dataclass(frozen=True, slots=True)
class TextModel:
    """What `murmura export` wrote, ready to use.

    Args:
      module: maps (N, T) bytes to (N, T, 256) logits of the byte that follows each.
      context: bytes that it sees at once.
      run, step: where it comes from.
    """

    module: nn.Module
    context: int
    run: str
    step: int

    def generate(
        self,
        prompt: str,
        *,
        length: int = 400,
        temperature: float = TEMPERATURE,
        seed: int | None = None,
    ) -> str:
        """Return the prompt and how the model goes on with it.

        Args:
          length: bytes to add; a letter outside of ASCII takes several.
          temperature: 0 always takes the likeliest byte, 1 follows the model's own odds.
          seed: one seed gives one text; None gives another one each time.
        """
        added = self.continued(prompt.encode(), length=length, temperature=temperature, seed=seed)
        return prompt + bytes(added).decode("utf-8", "replace")

    def written(
        self,
        prompt: str,
        *,
        length: int,
        temperature: float = TEMPERATURE,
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
        temperature: float = TEMPERATURE,
        seed: int | None = None,
    ) -> Iterator[int]:
        """Yield the bytes that follow, one by one. An empty prompt is the start of a file."""
        generator = torch.Generator()
        if seed is None:
            generator.seed()
        else:
            generator.manual_seed(seed)
        text, device = bytearray(prompt or END_OF_FILE), device_of(self.module)
        for _ in range(length):
            with torch.no_grad():
                window = torch.frombuffer(text[-self.context :], dtype=torch.uint8)[None]  # (1, T)
                logits = self.module(window.to(device))[0, -1]  # (256,)
            text.append(drawn(logits, temperature, generator))
            yield text[-1]


def drawn(logits: Tensor, temperature: float, generator: torch.Generator) -> int:
    """Return the token that follows, given the logits of each (vocabulary,)."""
    if temperature <= 0:
        return int(logits.argmax())
    # A diverged model must not crash the node that samples from it for `status`.
    likely = torch.softmax(logits.cpu().nan_to_num().double() / temperature, dim=0)
    return int(torch.multinomial(likely, 1, generator=generator))
