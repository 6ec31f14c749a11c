"""The disk space that a whole job takes on its founder's machine."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from murmura.node.machine.host.config import NodeConfig
from murmura.node.modes import info_of
from murmura.node.stored.forecast.memory import Memory, mapped_bytes
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.run.model import Transformer
from murmura.swarm.inputs.models import footprint
from murmura.swarm.runtime.state.cadence import spacing_s

_VALUE_BYTES: Final = 4
_FURTHER_CHECKPOINTS: Final = 2
"""Besides the newest, a node retains earlier ones, and it writes before it deletes."""
_UNTIMED_CHECKPOINTS: Final = 2
"""One follows the first step, and one the last."""
_ROUND_VECTORS: Final = 4
"""The outer gradient, the parameters with which a mean is tested, a new best model until it is
written, and the 4-bit means of seven rounds for an absent member."""
_WEIGHT_COPIES: Final = 2
"""The best and the final model, or a pipeline's copies of the other stages."""


@dataclass(frozen=True, slots=True)
class DiskUse:
    """Without the data and the downloaded base model."""

    state_bytes: int
    result_bytes: int

    @classmethod
    def of(
        cls,
        run: RunSpec,
        model: Transformer,
        checkpoints_kept: int,
        *,
        memory: Memory | None = None,
        seconds: float = math.inf,
    ) -> DiskUse:
        """Forecast the peak.

        Args:
          memory: the machine's, if it is known. Layers that exceed it are streamed from a file.
          seconds: the job's time, in which it may not write all the checkpoints that it would keep.
        """
        whole = footprint.whole(model)
        mapped = mapped_bytes(run, memory) if memory else 0
        trained = _VALUE_BYTES * footprint.trained_parameters(model, whole)
        stages = info_of(run.mode).stages(run)
        own = checkpoint_bytes(run, model)
        shared = 0 if stages else footprint.OUTER_VECTORS * trained
        interval_s = spacing_s(NodeConfig().checkpoint_every_s, (own + shared) // max(1, stages))
        written = _UNTIMED_CHECKPOINTS + int(min(seconds / interval_s, checkpoints_kept))
        hosted = min(written, checkpoints_kept + _FURTHER_CHECKPOINTS) * own
        hosted += min(written, checkpoints_kept + 1) * shared
        if outer := outer_file_bytes(run, model):  # with a copy that is sent or received
            hosted += 2 * outer + _ROUND_VECTORS * trained
            hosted += _older_bytes(run, checkpoint_bytes(run, model) + outer)
        if model.lora and model.base_bits < 16 and not mapped:  # quantized weights are cached
            published = int(model.nf4_parameters * footprint.NF4_BITS / 8)
            hosted += max(0, footprint.frozen_bytes(model, whole) - published)
        state = hosted // max(1, stages) + _WEIGHT_COPIES * trained + mapped
        is_whole = not model.lora or run.model.require(HuggingFaceSpec).merged
        return cls(state, _VALUE_BYTES * model.parameters if is_whole else trained)


def _older_bytes(run: RunSpec, size_bytes: int) -> int:
    """Return the most that checkpoints of this size take at doubling ages, by default."""
    limit_bytes = NodeConfig().checkpoints_older_mb * 10**6
    return min(limit_bytes, 2 * run.training.steps.bit_length() * size_bytes)


def checkpoint_bytes(run: RunSpec, model: Transformer) -> int:
    """Return the size of all trained parameters with their optimizer state."""
    optimizer = run.optimizer
    return footprint.trained_bytes(model, optimizer) + footprint.optimizer_bytes(model, optimizer)


def outer_file_bytes(run: RunSpec, model: Transformer) -> int:
    """Return the size of the outer state if it is kept in files, as it is with 16-bit experts."""
    return run.has_lean_experts * footprint.OUTER_VECTORS * _VALUE_BYTES * model.parameters
