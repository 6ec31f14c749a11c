"""The wire formats of the activations and gradients between stages (`[pipeline] activations`)."""

from __future__ import annotations

from typing import Final

from murmura.protocols.frames import TensorSpec
from murmura.protocols.pipeline.settings import Activations

BLOCK: Final = 64
"""The values that share a scale in int8, or that are rotated together in int4."""


def encoded_specs(
    kind: Activations, sequences: int, tokens: int, width: int
) -> tuple[TensorSpec, ...]:
    """Return the tensors that encode (sequences, tokens, width) values. `kind` is not "exact"."""
    elements = sequences * tokens * width
    if kind == "bfloat16":
        return (TensorSpec("bfloat16", (elements,)),)
    if kind == "int8":
        return TensorSpec("int8", (elements,)), TensorSpec("float32", (-(-elements // BLOCK),))
    codes = TensorSpec("uint8", (sequences, tokens, -(-width // BLOCK) * BLOCK // 2))
    return codes, TensorSpec("bfloat16", (sequences, 3 * width + 2 * tokens))
