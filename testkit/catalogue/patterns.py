"""A compact notation for tensor names, and the blocks that many families share.

A tree maps parts of names to shapes or further trees. `{a,b}` repeats an entry, and a list numbers
its items. `c` is a config.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

Tree = dict[str, Any]


class Config(dict[str, Any]):
    """A config whose keys are attributes. Missing ones are None."""

    def __getattr__(self, key: str) -> Any:
        value = self.get(key)
        return Config(value) if isinstance(value, dict) else value


def expanded(tree: Any, prefix: str = "") -> Iterator[tuple[str, tuple[int, ...]]]:
    if isinstance(tree, tuple):
        yield prefix[:-1], tree
        return
    for key, branch in enumerate(tree) if isinstance(tree, list) else tree.items():
        for name in _alternatives(str(key)):
            yield from expanded(branch, f"{prefix}{name}.")


def _alternatives(key: str) -> list[str]:
    if not (found := re.fullmatch(r"(.*?)\{(.*?)\}(.*)", key)):
        return [key]
    ends = _alternatives(found[3])
    return [found[1] + part + end for part in found[2].split(",") for end in ends]


def weight(*shape: int, bias: bool = False) -> Tree:
    return {"weight": shape, "bias": shape[:1]} if bias else {"weight": shape}


def biased(*shape: int) -> Tree:
    return weight(*shape, bias=True)


def head_size(c: Config) -> int:
    return c.head_dim or c.hidden_size // c.num_attention_heads


def attention(c: Config, *, bias: bool = False, output_bias: bool = False) -> Tree:
    queries = c.num_attention_heads * head_size(c)
    keys = (c.num_key_value_heads or c.num_attention_heads) * head_size(c)
    return {
        "q_proj": weight(queries, c.hidden_size, bias=bias),
        "{k,v}_proj": weight(keys, c.hidden_size, bias=bias),
        "o_proj": weight(c.hidden_size, queries, bias=output_bias),
    }


def normed_attention(c: Config) -> Tree:
    return attention(c) | {"{q,k}_norm": weight(head_size(c))}


def mlp(c: Config, size: int = 0, up: str = "{gate,up}_proj", down: str = "down_proj") -> Tree:
    size = size or c.intermediate_size
    return {up: weight(size, c.hidden_size), down: weight(c.hidden_size, size)}


def stacked_experts(c: Config) -> Tree:
    return {
        "gate_up_proj": (c.num_experts, 2 * c.moe_intermediate_size, c.hidden_size),
        "down_proj": (c.num_experts, c.hidden_size, c.moe_intermediate_size),
    }


def block(c: Config, **parts: Tree) -> Tree:
    return {"{input,post_attention}_layernorm": weight(c.hidden_size), **parts}


def gemma_block(c: Config, **parts: Tree) -> Tree:
    return block(c, **parts) | {"{pre,post}_feedforward_layernorm": weight(c.hidden_size)}


def mamba2(c: Config, *, heads: int, head: int, states: int, has_norm: bool = True) -> Tree:
    inner = heads * head
    return {
        "{A_log,D,dt_bias}": (heads,),
        "conv1d": biased(inner + 2 * states, 1, 4),
        "in_proj": weight(2 * inner + 2 * states + heads, c.hidden_size),
        "norm": weight(inner) if has_norm else {},
        "out_proj": weight(c.hidden_size, inner),
    }


def decoder(c: Config, layers: Tree | list[Tree], **others: Tree) -> Tree:
    """Return a model without its head. An empty tree among `others` removes a part."""
    return {
        "embed_tokens": weight(c.vocab_size, c.hidden_size),
        "layers": layers if isinstance(layers, list) else [layers] * c.num_hidden_layers,
        "norm": weight(c.hidden_size),
    } | others


def output(c: Config) -> Tree:
    return {} if c.tie_word_embeddings else {"lm_head": weight(c.vocab_size, c.hidden_size)}


def causal(c: Config, layers: Tree | list[Tree], **others: Tree) -> Tree:
    return {"model": decoder(c, layers, **others)} | output(c)
