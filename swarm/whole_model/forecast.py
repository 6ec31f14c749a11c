"""What a whole model takes on each node. No torch here."""

from __future__ import annotations

from typing import Final

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.run import ByteTransformerSpec, HuggingFaceSpec, RunSpec, SgdSpec
from murmura.swarm.mode_info import Forecast

_VECTORS: Final = 8
"""Parameters, gradient and its parts; what was averaged last, its momentum or snapshot, and what is on its way. The optimizer's
moments come on top."""


def trained_numbers(run: RunSpec) -> int:
    """Count what is trained and averaged; 0 where only the model's own code can."""
    model = run.model
    share = model.trained_share if isinstance(model, HuggingFaceSpec) else 1.0
    return int(_numbers(run) * share)


def forecast(run: RunSpec) -> tuple[Forecast, ...]:
    """Return what a peer takes; () for a model that only its own code can count."""
    count, trained = _numbers(run), trained_numbers(run)
    if not count:
        return ()
    vectors = _VECTORS + (1 if isinstance(run.optimizer, SgdSpec) else 2)
    frozen = count if trained < count else 0
    size = DTYPE_BYTES[getattr(run.model, "dtype", "float32")]
    return (Forecast("the whole model", count, (vectors * trained + frozen) * size),)


def _numbers(run: RunSpec) -> int:
    match run.model:
        case ByteTransformerSpec(layers=layers, width=width):
            return 12 * layers * width**2 + 512 * width
        case HuggingFaceSpec(parameters=parameters):
            return parameters
        case _:
            return 0
