"""Tiny models of the architectures that a pipeline can split."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from testkit.swarm.huggingface.folders import SIZES, transformers

ARCHITECTURES = [
    "llama",
    "qwen2",
    "qwen3",
    "qwen3_moe",
    "mistral",
    "mixtral",
    "ministral",
    "gemma",
    "gemma2",
    "gemma3_text",
    "olmo2",
    "phi",
    "phi3",
    "smollm3",
    "gpt2",
    "gpt_neox",
    "gpt_oss",
    "starcoder2",
    "granite",
    "glm4",
    "cohere",
    "stablelm",
    "apertus",
]


def folder_of(path: Path, kind: str, **config: Any) -> Path:
    """Write a config alone."""
    path.mkdir()
    transformers.CONFIG_MAPPING[kind](**SIZES | config).save_pretrained(path)
    return path
