"""Tiny models in the quantized formats that publishers use."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from testkit.swarm.huggingface.folders import make_folder, transformers
from testkit.swarm.huggingface.published import update_json


def make_mxfp4(folder: Path, **sizes: Any) -> Path:
    make_folder(folder, kind="gpt_oss", num_local_experts=3, num_experts_per_tok=2, **sizes)
    tensors = _narrow(folder)
    for name in [name for name, tensor in tensors.items() if tensor.dim() == 3]:
        experts, inputs, outputs = tensors.pop(name).shape
        grid = (experts, outputs, inputs // 32)
        tensors[f"{name}_blocks"] = torch.randint(256, (*grid, 16), dtype=torch.uint8)
        tensors[f"{name}_scales"] = torch.randint(119, 123, grid, dtype=torch.uint8)
    return _save(folder, tensors, {"quant_method": "mxfp4"})


def make_fp8(folder: Path, block: tuple[int, int] = (8, 16)) -> Path:
    sizes: dict[str, Any] = {
        "num_experts": 3,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 16,
    }
    tensors = _narrow(make_folder(folder, kind="qwen3_moe", **sizes))
    for name in [name for name in tensors if name.endswith("_proj.weight")]:
        shape = tensors[name].shape
        grid = [math.ceil(size / step) for size, step in zip(shape, block, strict=True)]
        tensors[name] = torch.randn(shape).to(torch.float8_e4m3fn)
        tensors[f"{name}_scale_inv"] = 0.2 * torch.rand(grid)
    return _save(folder, tensors, {"quant_method": "fp8", "weight_block_size": block})


def make_nf4(folder: Path, kind: str = "llama", sizes: Any = (), **settings: Any) -> Path:
    """Let `transformers` write a model, with the parts of each matrix in several shards."""
    sizes = {"hidden_size": 64, "head_dim": 16, "initializer_range": 0.1} | dict(sizes)
    quantize_to_nf4(make_folder(folder, kind=kind, **sizes), folder, **settings)
    write_shards(
        folder, read_tensors(folder), lambda name: "scales" if "absmax" in name else "codes"
    )
    return folder


def quantize_to_nf4(source: Path, folder: Path, **settings: Any) -> None:
    """`settings` are those of `BitsAndBytesConfig`. By default, the scales are quantized too."""
    pytest.importorskip("bitsandbytes")
    defaults = {"bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}
    config = transformers.BitsAndBytesConfig(load_in_4bit=True, **defaults | settings)
    model = transformers.AutoModelForCausalLM.from_pretrained(
        source, dtype=torch.bfloat16, quantization_config=config, device_map="cpu"
    )
    model.save_pretrained(folder)


def read_tensors(folder: Path) -> dict[str, torch.Tensor]:
    files = map(load_file, folder.glob("*.safetensors"))
    return {name: tensor.clone() for file in files for name, tensor in file.items()}


def write_shards(
    folder: Path, tensors: dict[str, torch.Tensor], shard_of: Callable[[str], str] = lambda _: "all"
) -> None:
    """Replace a model's weights by files with an index."""
    for old in folder.glob("*.safetensors"):
        old.unlink()
    index = {name: f"{shard_of(name)}.safetensors" for name in tensors}
    for file in set(index.values()):
        own = {name: tensor for name, tensor in tensors.items() if index[name] == file}
        save_file(own, folder / file, {"format": "pt"})
    text = json.dumps({"metadata": {}, "weight_map": index})
    (folder / "model.safetensors.index.json").write_text(text)


def _narrow(folder: Path) -> dict[str, torch.Tensor]:
    torch.manual_seed(0)
    return {name: tensor.bfloat16() for name, tensor in read_tensors(folder).items()}


def _save(folder: Path, tensors: dict[str, torch.Tensor], settings: dict[str, object]) -> Path:
    write_shards(folder, tensors, lambda name: "scales" if "_scale" in name else "codes")
    update_json(folder / "config.json", {"quantization_config": settings, "dtype": "bfloat16"})
    return folder
