"""The codings of activations that pipelines, generation and remote experts share."""

from __future__ import annotations

from typing import Final, Literal

from murmura.protocols.frames import TensorSpec

BLOCK: Final = 64
"""The values that share a scale in int8, or that are rotated together in int4."""


def flat_specs(coding: Literal["bfloat16", "int8"], elements: int) -> tuple[TensorSpec, ...]:
    """Return the tensors that encode this many values."""
    if coding == "bfloat16":
        return (TensorSpec("bfloat16", (elements,)),)
    return TensorSpec("int8", (elements,)), TensorSpec("float32", (-(-elements // BLOCK),))


def four_bit_specs(sequences: int, tokens: int, width: int) -> tuple[TensorSpec, ...]:
    """Return the codes and the statistics of (sequences, tokens, width) values in int4."""
    codes = TensorSpec("uint8", (sequences, tokens, -(-width // BLOCK) * BLOCK // 2))
    return codes, TensorSpec("bfloat16", (sequences, 3 * width + 2 * tokens))
