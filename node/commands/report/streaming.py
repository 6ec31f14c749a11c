"""Times a frozen model's passes on a GPU, with its layers resident and then streamed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from murmura.node.commands.report.figures import Streaming
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.swarm.inputs.huggingface.causal_lm import CausalLm, bare
from murmura.swarm.inputs.huggingface.frozen import freeze
from murmura.swarm.inputs.huggingface.recomputation import recomputing
from murmura.swarm.inputs.huggingface.streaming import layer_matrices
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.runtime.hosting.device import precision, relative_error
from murmura.swarm.runtime.measuring import rate


def measure_streaming(run: RunSpec, device: torch.device, seconds: float) -> Streaming:
    """Every layer is recomputed, as in a model that needs streaming."""
    model = run.model.require(HuggingFaceSpec)
    shape = run.training.batch, model.context, model.width
    inputs = torch.randn(shape, generator=torch.Generator().manual_seed(0)).to(device)
    resident = _frozen(model, device, streamed=0)
    layer_bytes = sum(2 * each.numel() for layer in layer_matrices(resident) for each in layer)
    expected = _gradient(resident, inputs)
    resident_rate = rate(lambda: _gradient(resident, inputs), seconds / 3)
    streamed = _frozen(model, device, streamed=model.layers)
    error = relative_error([_gradient(streamed, inputs)], [expected])
    return Streaming(
        speed_to_resident=rate(lambda: _gradient(streamed, inputs), seconds / 3) / resident_rate,
        bytes_per_second=layer_bytes * rate(lambda: _one_token(streamed, inputs), seconds / 3),
        gradient_error=error if error >= 0 else None,
    )


def _frozen(model: HuggingFaceSpec, device: torch.device, *, streamed: int) -> CausalLm:
    module = CausalLm(bare(open_config(Path(model.folder))))
    for owner in module.modules():
        for name, weight in list(owner.named_parameters(recurse=False)):
            setattr(owner, name, nn.Parameter(freeze(weight.detach(), 16), requires_grad=False))
    module.stream(device, streamed)
    return module.to(device)


def _gradient(module: CausalLm, inputs: Tensor) -> Tensor:
    """Return that of the inputs, on the host."""
    network: Any = module.network
    inputs = inputs.detach().requires_grad_()
    with precision(inputs.device), recomputing(network, network.config.num_hidden_layers):
        states = network.base_model(inputs_embeds=inputs, use_cache=False).last_hidden_state
    return torch.autograd.grad(states[..., 0].sum(), inputs)[0].cpu()


@torch.no_grad()
def _one_token(module: CausalLm, inputs: Tensor) -> None:
    """Its arithmetic takes far less time than the bus."""
    network: Any = module.network
    with precision(inputs.device):
        network.base_model(inputs_embeds=inputs[:1, :1], use_cache=False)[0].cpu()
