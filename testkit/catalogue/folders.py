"""Stand-ins for a checkpoint's files: sparse at full size, or shrunken with random weights.

All have the same small tokenizer and chat template.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from murmura.swarm.runtime.state.tensor_file import dtype_of
from testkit.catalogue.checkpoint import Checkpoint, Stored
from testkit.swarm.huggingface.families import write_tokenizer

_LAYERS = 6
_LIMITS = {
    key: limit
    for limit, keys in {
        2: "depth num_experts_per_tok experts_per_token top_k_experts num_key_value_heads"
        " linear_num_key_heads n_groups",
        4: "num_attention_heads n_head num_heads linear_num_value_heads num_experts"
        " num_local_experts n_routed_experts",
        _LAYERS: "num_hidden_layers n_layer",
        8: "mamba_n_heads mamba_num_heads mamba_d_state ssm_state_size time_step_rank"
        " sliding_window hidden_size_per_layer_input",
        16: "head_dim mamba_d_head mamba_head_dim linear_key_head_dim linear_value_head_dim"
        " chunk_size mamba_chunk_size position_embedding_size num_position_embeddings",
        32: "global_head_dim output_proj_dims shared_intermediate_size"
        " shared_expert_intermediate_size moe_shared_expert_intermediate_size",
        48: "moe_intermediate_size",
        64: "hidden_size n_embd out_hidden_size",
        96: "intermediate_size",
        128: "mamba_d_ssm",
        384: "vocab_size vocab_size_per_layer_input n_positions",
    }.items()
    for key in keys.split()
}
_LENGTHS = {
    "layer_types": _LAYERS,
    "no_rope_layers": _LAYERS,
    "hybrid_override_pattern": _LAYERS,
    "short_factor": 6,
    "long_factor": 6,
}
_REPLACED = {"weight_block_size": [16, 16], "mrope_section": [1, 1, 0]}


def write_sparse(checkpoint: Checkpoint, folder: Path) -> Path:
    """Write all headers. The weights are holes, which take no disk space."""
    for file, tensors in _write_small_files(checkpoint, folder).items():
        entries, end = {}, 0
        for name, stored in tensors.items():
            entries[name] = stored._asdict() | {"data_offsets": [end, end + stored.nbytes]}
            end += stored.nbytes
        header = json.dumps(entries).encode()
        with (folder / file).open("wb") as target:
            target.write(len(header).to_bytes(8, "little") + header)
            target.truncate((start := target.tell()) + end)
            for name, entry in entries.items():
                if name.endswith("lm_head.weight") and not checkpoint.stores_tied_head:
                    target.seek(start + entry["data_offsets"][0])
                    target.write(b"\1")  # or it would equal the embedding
    return folder


def write_shrunken(checkpoint: Checkpoint, folder: Path) -> Path:
    """Keep the names, types and files, and every setting that is not a size."""
    config = _shrunken(checkpoint.config)
    config.get("text_config", config).update(checkpoint.small)
    files = _write_small_files(replace(checkpoint, config=config), folder)
    torch.manual_seed(0)
    values = {n: _random(n, stored) for file in files.values() for n, stored in file.items()}
    if checkpoint.stores_tied_head:
        values["lm_head.weight"] = values["model.embed_tokens.weight"].clone()
    for file, names in files.items():
        save_file({name: values[name] for name in names}, folder / file, {"format": "pt"})
    return folder


def _shrunken(value: Any, key: str = "") -> Any:
    if isinstance(value, dict):
        return {name: _shrunken(item, name) for name, item in value.items()}
    if key in _LIMITS and value:
        return min(value, _LIMITS[key])
    return value[: _LENGTHS[key]] if key in _LENGTHS else _REPLACED.get(key, value)


def _random(name: str, stored: Stored) -> torch.Tensor:
    if stored.dtype == "U8":
        low, high = (120, 123) if name.endswith("_scales") else (0, 256)
        return torch.randint(low, high, stored.shape, dtype=torch.uint8)
    is_gain = name.endswith("scale_inv") or (len(stored.shape) == 1 and "bias" not in name)
    values = 0.1 * torch.randn(stored.shape) + (0.5 if is_gain else 0.0)
    return values.to(torch.float8_e4m3fn if stored.dtype == "F8_E4M3" else dtype_of(stored.dtype))


def _write_small_files(checkpoint: Checkpoint, folder: Path) -> dict[str, dict[str, Stored]]:
    """Return the tensors of each weight file. They are divided evenly, not as published."""
    end = write_tokenizer("smollm2", folder)["<|im_end|>"]
    tokens = {"bos_token_id": None, "pad_token_id": None, "eos_token_id": end}
    settings = json.loads((folder / "tokenizer_config.json").read_text())
    template = settings.pop("chat_template")
    contents: dict[str, Any] = {name: {} for name in checkpoint.other_files}
    contents |= {"config.json": checkpoint.config | tokens, "tokenizer_config.json": settings}
    if checkpoint.template_file == "chat_template.jinja":
        (folder / checkpoint.template_file).write_text(template)
    elif checkpoint.template_file:
        contents.setdefault(checkpoint.template_file, {})["chat_template"] = template
    tensors, files = checkpoint.tensors(), checkpoint.weight_files()
    index = {name: files[at * len(files) // len(tensors)] for at, name in enumerate(tensors)}
    if len(files) > 1:
        contents["model.safetensors.index.json"] = {"metadata": {}, "weight_map": index}
    for name, content in contents.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(json.dumps(content))
    return {file: {n: tensors[n] for n in index if index[n] == file} for file in files}
