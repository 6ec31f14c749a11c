"""The `expert-layer` service: one call applies all of a host's experts in one layer.

| request | its body | body of the `LayerReply` |
|---|---|---|
| `LayerCall` | choices, weights, x | y |
| `LayerCall` with `backward` | choices, weights, x, grad_y | grad_x, grad_weights |
| the same with a `ticket` | grad_y | grad_x, grad_weights |

`choices` is (rows, k) int16: the index of an expert of the call, or SKIPPED. `weights` and its
gradient are (rows, k) float32. The others are (rows, width), encoded as `moe.activations` says. y is
the weighted sum of the chosen experts' outputs. In int4, y and grad_x are followed by (rows,) uint8:
the error of each row, in 255ths of its decoded length.

A host may keep a forward pass if asked, and then replies with a ticket for one use by that caller.
If it has dropped the pass since, it refuses with `input-gone`. A call without a ticket needs no
earlier one, so it may also go to a node that has adopted the experts.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final, TypeAlias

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
TICKET_MAX: Final = 1 << 62

Ticket: TypeAlias = Annotated[int, Range(0, TICKET_MAX)]
"""0 is none."""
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
    ADDED: ClassVar[tuple[str, ...]] = ("keep", "ticket")

    layer: Natural
    experts: Annotated[tuple[Natural, ...], Size(1, STATED_MAX)]
    """Includes those that no row has chosen, so that all count the same sequences."""
    generations: Annotated[tuple[Generation, ...], Size(1, STATED_MAX)]
    backward: BackwardPass | None = None
    keep: bool = False
    """A backward call will follow. Only sent in runs with `moe.keep_activations`."""
    ticket: Ticket = 0

    def __post_init__(self) -> None:
        if len(set(self.experts)) != len(self.experts):
            raise SchemaError("experts", "must differ from each other")
        if len(self.generations) != len(self.experts):
            raise SchemaError("generations", "must have one entry per expert")
        if self.ticket and self.backward is None:
            raise SchemaError("ticket", "is only for a backward call")
        if self.backward is not None and len(self.backward.versions) != len(self.experts):
            raise SchemaError("backward.versions", "must have one entry per expert")


@dataclass(frozen=True, slots=True)
class LayerReply:
    ADDED: ClassVar[tuple[str, ...]] = ("ticket",)

    versions: Versions
    """Of the experts that computed the result."""
    ticket: Ticket = 0
