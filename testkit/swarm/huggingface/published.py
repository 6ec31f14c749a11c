"""Tiny configs in the form that model publishers use, most of them written for transformers 4."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch

from testkit.swarm.huggingface.folders import VOCABULARY, make_tokenizer, transformers

_COMMON = {"vocab_size": VOCABULARY, "torch_dtype": "bfloat16", "initializer_range": 0.2,
           "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}  # fmt: skip
_SIZES = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4,
          "intermediate_size": 48, "max_position_embeddings": 64}  # fmt: skip
_LLAMA = _SIZES | {"num_key_value_heads": 2, "hidden_act": "silu", "rope_theta": 500.0}
_GEMMA = _LLAMA | {"head_dim": 8, "sliding_window": 4, "query_pre_attn_scalar": 12}
_SHORT = {"original_max_position_embeddings": 16}
_LINEAR = {"rope_type": "linear", "factor": 8.0}
_LLAMA3 = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
_LONG = {"type": "longrope", "short_factor": [1.0, 1.5, 2, 3], "long_factor": [2.0, 3, 4, 5]}
_GPT = {"n_embd": 32, "n_layer": 2, "n_head": 4, "n_positions": 64, "n_ctx": 64}
FAMILIES: dict[str, dict[str, Any]] = {
    "llama 2": _LLAMA | {"rope_scaling": None, "pretraining_tp": 1, "rope_interleaved": False},
    "llama 3": _LLAMA | {"rope_scaling": _LLAMA3 | _SHORT, "tie_word_embeddings": True},
    "mistral": _LLAMA | {"sliding_window": 4, "attention_dropout": 0.1},
    "mixtral": _LLAMA | {"num_local_experts": 3, "num_experts_per_tok": 2},
    "qwen2": _LLAMA | {"head_dim": 16, "rope_scaling": {"type": "yarn", "factor": 4.0} | _SHORT},
    "qwen3": _LLAMA | {"use_sliding_window": True, "sliding_window": 4, "max_window_layers": 1},
    "qwen3_moe": _LLAMA | {"num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 8},
    "gemma2": _GEMMA | {"attn_logit_softcapping": 5.0, "sliding_window_size": 4},
    "gemma3_text": _GEMMA | {"sliding_window_pattern": 2, "rope_local_base_freq": 50.0, "rope_scaling": _LINEAR},
    "cohere2": _LLAMA | {"sliding_window": 4, "sliding_window_pattern": 2},
    "phi": _LLAMA | {"partial_rotary_factor": 0.75},
    "phi3": _LLAMA | _SHORT | {"rope_scaling": _LONG},
    "gpt2": _GPT | {"activation_function": "gelu_new", "attn_pdrop": 0.1},
    "gpt2 aliases": _SIZES,
    "gptj": _GPT | {"rotary_dim": 4},
    "gpt_neox": _SIZES | {"rotary_pct": 0.5, "rotary_emb_base": 500},
    "falcon": _SIZES | {"multi_query": True, "parallel_attn": True, "rope_theta": 500.0},
    "bloom": {"n_embed": 32, "n_layer": 2, "num_attention_heads": 4},
    "mpt": {"d_model": 32, "n_layers": 2, "n_heads": 4, "attn_config": {"clip_qkv": 0.5}},
    "lfm2": _LLAMA | {"block_ff_dim": 64, "tie_embedding": True},
}  # fmt: skip


def make_published(folder: Path, family: str, *, resaved: bool = False) -> Path:
    """Write a model directory; with `resaved`, its config has the form of transformers 5."""
    folder.mkdir(parents=True)
    text = json.dumps(_COMMON | FAMILIES[family] | {"model_type": family.split()[0]})
    (folder / "config.json").write_text(text)
    config = transformers.AutoConfig.from_pretrained(folder)
    with torch.random.fork_rng():
        torch.manual_seed(0)
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    if not resaved:
        (folder / "config.json").write_text(text)
    make_tokenizer().save(str(folder / "tokenizer.json"))
    return folder


def update_json(path: Path, change: dict[str, Any]) -> None:
    """Add keys to a JSON file, creating it if necessary."""
    path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | change))
