"""Llama models with random weights, written without holding them in memory."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from murmura.swarm.inputs.huggingface.causal_lm import skeleton
from murmura.swarm.runtime.state.tensor_file import write_safetensors
from murmura.swarm.runtime.tensors.wire import spec_of

LLAMA_8B: Final = {
    "vocab_size": 128_256,
    "hidden_size": 4096,
    "intermediate_size": 14_336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
}
LONG_CONTEXT: Final = {
    "vocab_size": 49_152,
    "hidden_size": 1024,
    "intermediate_size": 2816,
    "num_hidden_layers": 4,
    "num_attention_heads": 16,
    "num_key_value_heads": 4,
    "max_position_embeddings": 16_384,
}
MINIMAL: Final = dict.fromkeys(LLAMA_8B, 1) | {"vocab_size": 49_152, "hidden_size": 2}
_DRAWN: Final = 1_000_003
"""Values repeat after this many, because drawing billions takes minutes."""


def write_random_model(folder: Path, sizes: dict[str, int], *, tokenizer: Path) -> Path:
    """Write a model in bfloat16, with the tokenizer of another model's directory."""
    from transformers import LlamaConfig

    config = LlamaConfig(**sizes, bos_token_id=0, eos_token_id=0)
    config.save_pretrained(folder)
    for file in tokenizer.glob("tokenizer*.json"):
        shutil.copyfile(file, folder / file.name)
    drawn = (0.02 * torch.randn(_DRAWN, generator=torch.Generator().manual_seed(0))).bfloat16()

    def filled(form: Tensor) -> Tensor:
        if form.dim() == 1:
            return drawn.new_ones(form.shape)
        return drawn.repeat(form.numel() // _DRAWN + 1)[: form.numel()].view(form.shape)

    forms = skeleton(config).bfloat16().state_dict()
    specs = {name: spec_of(form) for name, form in forms.items()}
    with (folder / "model.safetensors").open("wb") as out:
        write_safetensors(out, specs, map(filled, forms.values()), {"format": "pt"})
    return folder
