"""The wire formats of the activations and gradients between stages (`[pipeline] activations`)."""

from __future__ import annotations

from murmura.protocols.frames import TensorSpec
from murmura.protocols.pipeline.settings import Activations
from murmura.protocols.wire.activations import BLOCK as BLOCK
from murmura.protocols.wire.activations import flat_specs, four_bit_specs


def encoded_specs(
    kind: Activations, sequences: int, tokens: int, width: int
) -> tuple[TensorSpec, ...]:
    """Return the tensors that encode (sequences, tokens, width) values. `kind` is not "exact"."""
    if kind == "bfloat16" or kind == "int8":
        return flat_specs(kind, sequences * tokens * width)
    return four_bit_specs(sequences, tokens, width)
