"""Tiny mixtures, and the reference for Murmura's experts function."""

from typing import Any

import torch

from murmura.protocols.run.model import LoraSpec
from murmura.swarm.inputs.huggingface import frozen
from murmura.swarm.inputs.huggingface.adapters import add_adapters, linear_layers
from murmura.swarm.inputs.huggingface.causal_lm import bare
from murmura.swarm.inputs.huggingface.mixture import mixture_of
from testkit.swarm.huggingface.folders import transformers
from testkit.swarm.huggingface.matrix import TEXT

KINDS = {
    "qwen3_moe": {"num_experts": 8, "moe_intermediate_size": 128},
    "gpt_oss": {"num_local_experts": 8},  # transposed, with biases and its own gate
    "nemotron_h": {  # without a gate
        "layers_block_type": ["moe"],
        "n_routed_experts": 8,
        "moe_intermediate_size": 128,
        "moe_shared_expert_intermediate_size": 64,
    },
    "llama4_text": {"num_local_experts": 8},  # its experts cannot be replaced
}
TOKENS = torch.tensor([[3, 5, 7]])
"""Too few to reach every expert."""


def mixture(kind="qwen3_moe", *, bits=32, rank=0):
    sizes = TEXT | {"vocab_size": 16, "num_hidden_layers": 1, "num_experts_per_tok": 2}
    network = bare(transformers.CONFIG_MAPPING[kind](**sizes | KINDS[kind]))
    torch.manual_seed(0)
    for name, weight in list(network.named_parameters()):
        if ".experts." in name:
            values = torch.nn.init.normal_(weight, std=0.1).detach()
            if rank:
                owner, _, attribute = name.rpartition(".")
                stored = torch.nn.Parameter(frozen.freeze(values, bits), requires_grad=False)
                setattr(network.get_submodule(owner), attribute, stored)
    if rank:
        targets = tuple(name for name in linear_layers(network) if "_proj" in name)
        add_adapters(network, LoraSpec.of_rank(rank, targets, mixture_of(network)))
        for adapter in trained(network):
            torch.nn.init.normal_(adapter, std=0.1)
    return network


def trained(network):
    return [weight for weight in network.parameters() if weight.requires_grad]


def use_library_experts(module: Any, implementation: str = "grouped_mm") -> Any:
    """Restore the functions of `transformers` and `peft` in a module, and return it."""
    for each in module.modules():
        if hasattr(each, "parameter_name"):
            vars(each).pop("forward", None)
        elif hasattr(each, "has_gate"):
            each.config._experts_implementation = implementation
    return module
