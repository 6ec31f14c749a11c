"""Finds the matrices that have a row for each token."""

from __future__ import annotations

from typing import Final

from torch import nn

HEADS: Final = ("head.weight", "embed_out.weight")
"""How the names of output layers end."""


def embedding_names(module: nn.Module) -> set[str]:
    return {f"{n}.weight" for n, m in module.named_modules() if isinstance(m, nn.Embedding)}


def token_table_names(module: nn.Module) -> set[str]:
    heads = {name for name, _ in module.named_parameters() if name.endswith(HEADS)}
    return embedding_names(module) | heads
