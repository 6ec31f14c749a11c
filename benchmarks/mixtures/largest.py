"""The largest mixture that `murmura train` plans without stages. Nothing is trained."""

from __future__ import annotations

import bisect
from pathlib import Path
from typing import Final

from benchmarks.mixtures.inputs import new_draft
from murmura.node.commands.create.architecture import llama_of_size
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.scaling_rules import context_for

_SIZES: Final = range(500_000_000, 8_000_000_000, 100_000_000)
_EXPERTS: Final = 16
_TOKENS: Final = 49_152
"""The vocabulary of the default tokenizer."""


def measure(folder: Path) -> dict[str, float]:
    """Plan for members with a 24 GB card and 32 GB of RAM."""

    def needs_stages(size: int) -> bool:
        model = llama_of_size(size, tokens=_TOKENS, experts=_EXPERTS)
        choices = Choices(
            gpu="4090", memory=(32 << 30,), context=context_for(size), may_add_stages=True
        )
        return new_draft(folder, model, choices).run().mode != "collective"

    fitting = bisect.bisect_left(_SIZES, True, key=needs_stages)
    largest = llama_of_size(_SIZES[max(0, fitting - 1)], tokens=_TOKENS, experts=_EXPERTS)
    return {"largest_mixture_billions": bool(fitting) * largest.parameters / 1e9}
