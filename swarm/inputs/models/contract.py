"""The interface of built-in and installed models."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from murmura.swarm.inputs.models.cut import Cut


class StageModule(nn.Module):
    """One stage of a model.

    `forward` maps activations (B, T, width) to the same shape, but the first stage takes tokens (B, T)
    and the last returns logits (B, T, vocabulary). Parameters have their whole-model names, whatever the
    split. Replicas must agree, so no buffer, dropout or other state may change between calls.
    """

    activation_budget: int | None = None
    """Set by the host. A model that can recompute activations should keep at most this many bytes."""
    streamed_layers: int = 0
    """Set by `stream`."""
    sequence_weight: float = 1.0
    """Set by the host: a sequence's weight in the loss, for a stage that adds a term of its own."""

    def loss(self, x: Tensor, targets: Tensor) -> Tensor:
        """Return each sequence's mean cross entropy in nats per token, (B,). The last stage only."""
        raise NotImplementedError("only the last stage has a loss")

    def stream(self, device: torch.device, layers: int) -> None:
        """Before the move to a GPU, leave this many frozen layers behind. A CPU streams mapped ones."""

    def fuse(self) -> None:
        """Switch to faster operations that differ only in rounding, if the model has any."""

    def adapt_to_gpu(self, may_round: Callable[[], bool]) -> None:
        """Switch to operations that suit the GPU that the model is on, if any.

        Args:
          may_round: tells whether a product outside autocast may use float16.
        """

    def packs_rows(self, length: int) -> bool:
        """Tell whether the padding of examples up to this length takes memory only in attention."""
        return False

    def use_spare_memory(self, spare_bytes: int) -> None:
        """Take a small part of this much host memory, if that makes float32 products faster."""

    def use_cpu_bfloat16(self) -> None:
        """Called in place of `use_spare_memory` on a CPU that trains with bfloat16 products."""

    def speed_up(
        self, may_round: Callable[[], bool], *, cpu_bfloat16: bool, spare_bytes: int
    ) -> None:
        """Apply the hooks above to a module that is to train."""
        self.fuse()
        self.adapt_to_gpu(may_round)
        if cpu_bfloat16:
            self.use_cpu_bfloat16()
        else:
            self.use_spare_memory(spare_bytes)

    def compilable(self) -> list[nn.Module]:
        """Return the repeated parts that `torch.compile` can trace whole, each by itself."""
        return []


BuildStage: TypeAlias = Callable[[Any, Cut, int], StageModule]
"""(run file's model spec, cut, seed) -> module on the CPU. Weights depend only on the seed and the
parameter's name (`swarm.inputs.models.initial`).
"""
