"""The loss that `transformers` computes for a batch of examples, without logits for masked tokens."""

from __future__ import annotations

from typing import Any, Final

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.swarm.data.errors import DataError
from murmura.swarm.data.sequences import IGNORED, PADDING
from murmura.swarm.huggingface.packing import Pack, can_pack, packed_attention

_MEAN_TARGETS_MIN: Final = 2.0**-24


def example_losses(module: nn.Module, x: Tensor, targets: Tensor) -> Tensor:
    """Return a loss per row, (B,), whose mean over a step is the mean over the step's targets.

    Args:
      module: a `CausalLm`, whole or the last stage. In training mode its router loss is added.
      x: tokens (B, T), or the previous stage's activations (B, T, width).
      targets: (B, T), as `swarm.corpus.samplers.ExampleSampler` describes.
    """
    network: Any = module.network
    mean_targets = targets[:, 0].view(torch.float32).clamp(min=_MEAN_TARGETS_MIN)
    labels = F.pad(targets[:, 1:].long(), (0, 1), value=IGNORED)
    predicts = labels != IGNORED
    output = _forward(network, x, predicts)
    logits = output.logits.flatten(0, 1)
    if len(logits) == labels.numel():  # the model did not call its output layer
        logits = logits[predicts.flatten()]
    losses = F.cross_entropy(logits.float(), labels[predicts], reduction="none")
    rows = losses.new_zeros(labels.shape).masked_scatter(predicts, losses).sum(dim=1) / mean_targets
    if module.training and (router_loss := getattr(output, "aux_loss", None)) is not None:
        rows = rows + router_loss_weight(network.config) * router_loss
    return rows


def router_loss_weight(config: Any) -> float:
    """Return the weight of a mixture of experts' load-balancing loss; 0 if the config has none."""
    if not getattr(config, "output_router_logits", False):
        return 0.0
    return float(getattr(config, "router_aux_loss_coef", getattr(config, "aux_loss_coef", 0.0)))


def check_loss_in_pipeline(config: Any) -> None:
    """Refuse a loss that the last stage cannot compute. Raises DataError."""
    if router_loss_weight(config):
        raise DataError(
            "this model's loss includes a router term over all layers, which a pipeline cannot"
            " compute: train it whole, or set output_router_logits to false in its config.json"
        )


def _forward(network: Any, x: Tensor, predicts: Tensor) -> Any:
    # Padding is on the right, where causal attention ignores it. Only the router loss needs a mask.
    if x.is_floating_point():
        return _predict(network, predicts, inputs_embeds=x)
    tokens = x.long().clamp(min=0)
    if not can_pack(network.config, x.size(1)):
        return _predict(network, predicts, input_ids=tokens, attention_mask=(x != PADDING).long())
    pack = Pack(tokens, predicts)
    with packed_attention(network.config):
        return _predict(
            network, pack.predicts, input_ids=pack.tokens, position_ids=pack.positions, pack=pack
        )


def _predict(network: Any, predicts: Tensor, **inputs: Any) -> Any:
    """Run the model's own forward, which may scale or cap logits, on the needed positions only."""

    def select(_: nn.Module, args: tuple[Tensor, ...]) -> Tensor:
        return args[0][predicts][None]

    with network.get_output_embeddings().register_forward_pre_hook(select):
        return network(**inputs, use_cache=False)
