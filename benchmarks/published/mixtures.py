"""Mixtures with the experts of published models, and random weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from testkit.swarm.huggingface.families import write_tokenizer

QWEN: Final = {
    "model_type": "qwen3_moe",
    "hidden_size": 2048,
    "moe_intermediate_size": 768,
    "num_experts": 32,
    "num_experts_per_tok": 2,
    "num_attention_heads": 8,
    "num_key_value_heads": 1,
    "head_dim": 128,
    "num_hidden_layers": 2,
}
"""Each layer is a quarter of one of Qwen3-30B-A3B."""
GRANITE: Final = {
    "model_type": "granitemoe",
    "hidden_size": 1024,
    "intermediate_size": 512,
    "num_local_experts": 32,
    "num_experts_per_tok": 8,
    "num_attention_heads": 16,
    "num_key_value_heads": 8,
    "num_hidden_layers": 6,
}
"""A quarter of the layers of granite-3.1-1b-a400m."""


def write_mixture(folder: Path, sizes: dict[str, Any]) -> Path:
    """Write a model in bfloat16, with a small tokenizer."""
    vocabulary = len(write_tokenizer("smollm2", folder))
    config = AutoConfig.for_model(**sizes, vocab_size=vocabulary)
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(folder)
    return folder
