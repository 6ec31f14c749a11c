"""The loss that `transformers` computes for a batch of examples, without logits for masked tokens."""

from __future__ import annotations

import logging
from typing import Any, Final, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.sequences import IGNORED, PADDING
from murmura.swarm.inputs.huggingface import fused
from murmura.swarm.inputs.huggingface.mixture import configured_balance
from murmura.swarm.inputs.huggingface.packing import Pack, packed_attention
from murmura.swarm.inputs.huggingface.recomputation import (
    Criterion,
    chunked_cross_entropy,
    cross_entropy,
    logits_of,
    recomputing,
)
from murmura.swarm.inputs.models.footprint import Savings
from murmura.swarm.runtime.hosting.device import device_of, send

log = logging.getLogger(__name__)

_MEAN_TARGETS_MIN: Final = 2.0**-24


class Objective(NamedTuple):
    """A label for each target of a batch, in order, and the loss; None is the cross entropy."""

    labels: Tensor
    criterion: Criterion | None = None


def example_losses(
    module: nn.Module, x: Tensor, targets: Tensor, objective: Objective | None = None
) -> Tensor:
    """Return a loss per row, (B,), whose mean over a step is the mean over the step's targets.

    Args:
      module: a `CausalLm`, whole or the last stage. In training mode its router loss is added.
      x: tokens (B, T), or the previous stage's activations (B, T, width).
      targets: (B, T), as `swarm.inputs.data.corpus.samplers.ExampleSampler` describes. If they and the
        tokens are on the host, this does not wait for the model's device.
      objective: replaces the cross entropy with the targets.
    """
    targets = targets.cpu()
    sums, router = summed_losses(module, x, targets, objective)
    return sums / send(mean_weights(targets), sums.device) + router


def mean_weights(targets: Tensor) -> Tensor:
    """Return what `ExampleSampler` has stored in each row's first position, (B,)."""
    return targets[:, 0].view(torch.float32).clamp(min=_MEAN_TARGETS_MIN)


def summed_losses(
    module: nn.Module, x: Tensor, targets: Tensor, objective: Objective | None = None
) -> tuple[Tensor, Tensor]:
    """Return each row's summed loss and its router loss, (B,) each; see `example_losses`."""
    model: Any = module
    predicts, labels = _shifted(targets.cpu())
    losses, output = _forward(module, x, predicts, objective or Objective(labels))
    sums = row_sums(losses, predicts)
    router = torch.zeros_like(sums)
    if model.balance is not None:
        router = model.with_balance(router, output, x)
    elif module.training and (router_loss := getattr(output, "aux_loss", None)) is not None:
        router = router + router_loss_weight(model.network.config) * router_loss
    return sums, router


def map_logits(module: nn.Module, x: Tensor, targets: Tensor, criterion: Criterion) -> Tensor:
    """Return the criterion's result for each target. `example_losses` describes the arguments."""
    predicts, labels = _shifted(targets.cpu())
    return _forward(module, x, predicts, Objective(labels, criterion))[0]


def _shifted(targets: Tensor) -> tuple[Tensor, Tensor]:
    """Return which positions (B, T) predict a target, and those targets (N,)."""
    labels = F.pad(targets[:, 1:].long(), (0, 1), value=IGNORED)
    predicts = labels != IGNORED
    return predicts, labels[predicts]


def router_loss_weight(config: Any) -> float:
    """Return the weight of a mixture of experts' load-balancing loss; 0 if the config has none."""
    return configured_balance(config) if getattr(config, "output_router_logits", False) else 0.0


def check_loss_in_pipeline(config: Any) -> None:
    """Refuse a loss that the last stage cannot compute. Raises DataError."""
    if router_loss_weight(config):
        raise DataError(
            "this model's loss includes a router term over all layers, which a pipeline cannot"
            " compute: set model.mixture.balance, as `murmura new PATH --stages N` does, or train it whole"
        )


def row_sums(losses: Tensor, predicts: Tensor) -> Tensor:
    """Add up the losses (N,) of the positions in a mask (B, T), by row."""
    return (
        losses.new_zeros(predicts.shape).index_put(_places(predicts, losses.device), losses).sum(1)
    )


def _places(mask: Tensor, device: torch.device) -> tuple[Tensor, ...]:
    """Return a mask's indices. Indexing by the mask itself would wait for a GPU to count them."""
    return tuple(send(indices, device) for indices in mask.nonzero(as_tuple=True))


def _forward(module: Any, x: Tensor, predicts: Tensor, objective: Objective) -> tuple[Tensor, Any]:
    # Padding is on the right, where causal attention ignores it. Only the router loss needs a mask.
    if x.is_floating_point():
        return token_losses(module, predicts, *objective, inputs_embeds=x)
    x = x.cpu()
    device = device_of(module)
    tokens = x.long().clamp(min=0)
    config = module.network.config
    if not module.packs_rows(x.size(1)):
        tokens = send(tokens, device)
        mask = send((x != PADDING).long(), device)
        return token_losses(module, predicts, *objective, input_ids=tokens, attention_mask=mask)
    is_balanced = module.balance is not None and torch.is_grad_enabled()
    counted = x != PADDING if is_balanced else None
    pack = Pack(tokens, predicts, device, counted, is_fused=module.is_fused, may_pad=True)
    inputs: dict[str, Any] = {
        "input_ids": pack.tokens,
        "position_ids": pack.positions,
        "pack": pack,
    }
    with packed_attention(config):
        losses, output = token_losses(module, pack.predicts, *objective, **inputs)
    if is_balanced:
        output.router_logits = pack.padded(output.router_logits)
    return losses, output


def token_losses(
    module: Any,
    predicts: Tensor,
    labels: Tensor,
    criterion: Criterion | None = None,
    *,
    savings: Savings | None = None,
    **inputs: Any,
) -> tuple[Tensor, Any]:
    """Return the cross entropy (N,) at the positions in a mask (B, T), and the model's output.

    Args:
      module: a `CausalLm`, whose memory limit chooses the savings by default.
      criterion: replaces the cross entropy.
    """
    network = module.network
    savings = savings or module.savings(predicts.numel())
    device = device_of(module)
    places = _places(predicts, device)
    labels = send(labels, device)
    inputs |= module.options()
    with recomputing(network, savings.recomputed_layers):
        if savings.chunked_loss and module.can_chunk and len(labels):
            output, states = _predict(network, places, inputs, positions=1)
            if states is not None and _has_known_head(network, states, output.logits):
                losses = chunked_cross_entropy(
                    network, states, labels, savings.chunk_logits, criterion or cross_entropy
                )
                return losses, output
            log.warning("the loss of a %s model cannot be chunked", network.config.model_type)
            module.can_chunk = False
        output, states = _predict(network, places, inputs)
    logits = output.logits[places] if states is None else output.logits.flatten(0, 1)
    criterion = criterion or (fused.cross_entropy if module.is_fused else cross_entropy)
    return criterion(logits, labels), output


@torch.no_grad()
def _has_known_head(network: Any, states: Tensor, first_logits: Tensor) -> bool:
    ours = logits_of(network, states[:1][None]).float()
    return ours.shape == first_logits.shape and torch.allclose(
        ours, first_logits.float(), atol=1e-6, equal_nan=True
    )


def _predict(
    network: Any, places: tuple[Tensor, ...], inputs: dict[str, Any], positions: int | None = None
) -> tuple[Any, Tensor | None]:
    """Run the model's own forward, with logits only for the first `positions` of the places.

    Also returns the head's input at all of them, or None if the model did not call its head.
    """
    states: Tensor | None = None

    def select(_: nn.Module, args: tuple[Tensor, ...]) -> Tensor:
        nonlocal states
        states = args[0][places]
        # With other strides, torch takes a batched product, which widens all of a frozen head.
        return states[:positions][None]

    with network.get_output_embeddings().register_forward_pre_hook(select):
        return network(**inputs), states
