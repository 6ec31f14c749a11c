"""The `expert-layer` service: one call applies all of a host's experts in one layer.

| request | its body | body of the `LayerReply` |
|---|---|---|
| `LayerCall` | choices, weights, x | y |
| `LayerCall` with `backward` | choices, weights, x, grad_y | grad_x, grad_weights |

`choices` is (rows, k) int16: the index of an expert of the call, or SKIPPED. `weights` and its
gradient are (rows, k) float32. The others are (rows, width), encoded as `moe.activations` says. y is
the weighted sum of the chosen experts' outputs. A host keeps nothing between the two calls, so the
second may go to a node that has adopted the experts.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final, TypeAlias

from murmura.protocols.frames import Limits
from murmura.protocols.moe.messages import STATED_MAX, Generation, Version
from murmura.protocols.schema import Natural, Range, SchemaError, Size

LAYER_SERVICE: Final = "expert-layer"
SKIPPED: Final = -1
VALUES_MAX: Final = 1 << 23
"""In one tensor. A larger microbatch takes several calls."""
LAYER_LIMITS: Final = Limits(
    header_bytes_max=16 * 1024, body_bytes_max=10 * VALUES_MAX, tensors_max=6
)

Versions: TypeAlias = Annotated[tuple[Version, ...], Size(1, STATED_MAX)]


@dataclass(frozen=True, slots=True)
class Microbatch:
    sequences: Annotated[float, Range(0.0, 1e9)]
    """grad_y is that of the sum of their losses."""
    step: Natural
    """The run's progress, which sets the learning rate."""


@dataclass(frozen=True, slots=True)
class BackwardPass:
    microbatch: Microbatch
    versions: Versions
    """Of the experts in the forward pass."""


@dataclass(frozen=True, slots=True)
class LayerCall:
    layer: Natural
    experts: Annotated[tuple[Natural, ...], Size(1, STATED_MAX)]
    """Includes those that no row has chosen, so that all count the same sequences."""
    generations: Annotated[tuple[Generation, ...], Size(1, STATED_MAX)]
    backward: BackwardPass | None = None

    def __post_init__(self) -> None:
        if len(set(self.experts)) != len(self.experts):
            raise SchemaError("experts", "must differ from each other")
        if len(self.generations) != len(self.experts):
            raise SchemaError("generations", "must have one entry per expert")
        if self.backward is not None and len(self.backward.versions) != len(self.experts):
            raise SchemaError("backward.versions", "must have one entry per expert")


@dataclass(frozen=True, slots=True)
class LayerReply:
    versions: Versions
    """Of the experts that computed the result."""
