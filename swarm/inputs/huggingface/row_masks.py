"""Keep the adapters of the embedding and the head to the rows of some tokens.

An adapter of the whole head learns to suppress every token that the answers lack, so the model
copies unseen words less well. Masking its gradient leaves the other rows at zero, and the result is
plain LoRA. `peft`'s trainable tokens would instead copy the whole matrix, in float32, in every pass.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from murmura.swarm.inputs.huggingface.weights import end_names
from murmura.swarm.runtime.hosting.device import send


def train_only(network: Any, tokens: Sequence[int]) -> None:
    """Mask the gradients of the matrices that have an entry for each token of the vocabulary."""
    indices = torch.tensor(tokens, device="cpu")
    for end in end_names(network):
        for name, matrix in network.get_submodule(end).named_parameters():
            if name.startswith("lora_B."):
                matrix.register_hook(partial(_masked, indices, 0))
            elif name.startswith("lora_embedding_A."):
                matrix.register_hook(partial(_masked, indices, 1))


def _masked(indices: Tensor, dimension: int, gradient: Tensor) -> Tensor:
    indices = send(indices, gradient.device)
    kept = gradient.index_select(dimension, indices)
    return torch.zeros_like(gradient).index_copy_(dimension, indices, kept)
