"""Compute a microbatch as one row without padding, and its common prefix only once.

All layers but attention treat tokens independently, so they can run on the packed row. Attention
runs on each example separately on a CPU, and on the padded batch on a GPU, where a call costs more
than the padding. Large batches are padded in groups of similar length. A CPU attends within a
short row at once, under a mask. The result equals that of the padded batch.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final

import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.swarm.inputs.huggingface.attention import SDPA, sdpa
from murmura.swarm.inputs.huggingface.row_counts import added_rows, prepares_shapes
from murmura.swarm.runtime.hosting.device import is_large, send

_ATTENTION: Final = "murmura_packed"
PACKED_TYPES: Final = frozenset(
    (
        "gemma",
        "gemma3_text",
        "gpt2",
        "granite",
        "granitemoe",
        "llama",
        "mistral",
        "mixtral",
        "olmoe",
        "qwen2",
        "qwen3",
        "qwen3_moe",
        "smollm3",
    )
)
"""Architectures that are tested to mix tokens in plain causal attention only."""
_FIXED_ROPE: Final = ("default", "linear", "llama3", "yarn")
"""Other kinds of rotary embedding depend on the length of the batch."""
_MASKED_TOKENS_MAX: Final = 192
"""In a longer row, the masked scores cost more than a call for each example."""


def can_pack(config: Any, length: int) -> bool:
    """Tell whether rows of this length may be packed for this model."""
    rope = getattr(config, "rope_parameters", None) or {}
    ropes = [rope, *(value for value in rope.values() if isinstance(value, dict))]
    return (
        config.model_type in PACKED_TYPES
        and config._attn_implementation in ("sdpa", SDPA, None)  # None before a model is built
        and length <= (getattr(config, "sliding_window", None) or length)
        and all(item.get("rope_type", "default") in _FIXED_ROPE for item in ropes)
        and not getattr(config, "output_router_logits", False)
    )


def _sources(kept: Tensor, prefix: int) -> Tensor:
    """Return where each position (B, T) is in the packed row. Padding repeats a token."""
    sources = kept.flatten().cumsum(0).sub(1).view_as(kept)
    sources[:, :prefix] = torch.arange(prefix)
    return sources


class Padding:
    """Converts between a packed row and a batch that is padded on the right, with arbitrary tokens.

    Args:
      kept: (B, T), the positions that the packed row has.
      by_length: make several batches, in which no row is padded to more than twice its length.
    """

    def __init__(
        self, kept: Tensor, prefix: int, device: torch.device, *, by_length: bool = False
    ) -> None:
        sources = _sources(kept, prefix)
        lengths = prefix + kept[:, prefix:].sum(dim=1)
        classes = (lengths.max() / lengths).log2().long() * by_length
        groups = [classes == each for each in sorted(set(classes.tolist()))]
        self._shapes = [(int(rows.sum()), int(lengths[rows].max())) for rows in groups]

        def in_order(values: Tensor) -> Tensor:
            parts = zip(groups, self._shapes, strict=True)
            return torch.cat([values[rows, :length].flatten() for rows, (_, length) in parts])

        sources = in_order(sources)
        places = in_order(kept).nonzero().flatten()
        self.growth = len(sources) / len(places)
        self._is_dense = len(groups) == 1 and len(places) == len(sources)
        self._sources = send(sources, device)
        self._places = send(places[sources[places].argsort()], device)

    def groups(self, states: Tensor) -> list[Tensor]:
        """Map (1, heads, tokens, width) to (B, heads, T, width) for each batch."""
        tokens = states.squeeze(0).transpose(0, 1)
        tokens = tokens if self._is_dense else tokens.index_select(0, self._sources)
        sizes = [rows * length for rows, length in self._shapes]
        parts = tokens.split_with_sizes(sizes) if len(sizes) > 1 else [tokens]
        shaped = zip(parts, self._shapes, strict=True)
        return [part.view(*shape, *part.shape[1:]).transpose(1, 2) for part, shape in shaped]

    def pad(self, states: Tensor) -> Tensor:
        """Return the only one of the `groups`."""
        (batch,) = self.groups(states)
        return batch

    def pack(self, outputs: Tensor, *further: Tensor) -> Tensor:
        """Map each batch's (B, T, heads, width) to (1, tokens, heads, width)."""
        parts = [each.flatten(0, 1) for each in (outputs, *further)]
        tokens = torch.cat(parts) if further else parts[0]
        return (tokens if self._is_dense else tokens.index_select(0, self._places))[None]


class Pack:
    """The layout of a packed row: the shared prefix, then the rest of each example.

    Args:
      tokens: (B, T), on the host.
      predicts: (B, T), on the host: the positions whose output is needed. Later tokens are omitted.
      device: the model's.
      counted: (B, T), on the host: further positions to keep.
      is_fused: the rounding may depend on the row's length.
      may_pad: the caller takes `tokens` and `predicts` from here, so the row may be longer.
    """

    def __init__(
        self,
        tokens: Tensor,
        predicts: Tensor,
        device: torch.device,
        counted: Tensor | None = None,
        *,
        is_fused: bool = False,
        may_pad: bool = False,
    ) -> None:
        positions = torch.arange(tokens.size(1)).expand_as(tokens)
        lengths = (positions * (predicts if counted is None else predicts | counted)).amax(
            dim=1
        ) + 1
        shared = (tokens == tokens[0]).all(dim=0) & ~predicts.any(dim=0)
        self._prefix = min(int(shared.cumprod(dim=0).sum()), int(lengths.min()) - 1)
        self._sizes: list[int] = [self._prefix, *(lengths - self._prefix).tolist()]
        kept = positions < lengths[:, None]
        kept[1:, : self._prefix] = False
        is_short = sum(self._sizes) <= _MASKED_TOKENS_MAX
        self.is_masked = is_fused and is_short and device.type == "cpu"
        is_padded = may_pad and self.is_masked and prepares_shapes(device)
        added = added_rows(sum(self._sizes)) if is_padded else 0
        if added:  # as one more example, which predicts nothing
            self._sizes.append(added)
        self.tokens = send(F.pad(tokens[kept], (0, added))[None], device)
        self.positions = send(F.pad(positions[kept], (0, added))[None], device)
        self.predicts = F.pad(predicts[kept], (0, added))[None]
        self.padding = None if device.type == "cpu" else Padding(kept, self._prefix, device)
        self._kept = kept

    @functools.cached_property
    def mask(self) -> Tensor:
        """What is added to the scores of the packed row, (tokens, tokens)."""
        parts = torch.repeat_interleave(torch.tensor(self._sizes))
        is_visible = ((parts[:, None] == parts) | (parts == 0)).tril()
        return torch.where(is_visible, 0.0, -torch.inf)

    @functools.cached_property
    def by_length(self) -> Padding:
        return Padding(self._kept, self._prefix, self.tokens.device, by_length=True)

    def padded(self, values: Sequence[Tensor]) -> list[Tensor]:
        """Map each of these tensors from (tokens, ...) to (B * T, ...)."""
        sources = send(_sources(self._kept, self._prefix).flatten(), self.tokens.device)
        return [each[sources] for each in values]

    def examples(self, states: Tensor) -> list[Tensor]:
        """Split (1, heads, tokens, width) into whole examples, each with the prefix."""
        prefix, *rests = states.split_with_sizes(self._sizes, dim=2)
        return [torch.cat((prefix, rest), dim=2) for rest in rests]

    def join(self, outputs: list[Tensor]) -> Tensor:
        """Pack the examples' outputs, (1, tokens, heads, width) each."""
        return torch.cat([outputs[0], *(rest[:, self._prefix :] for rest in outputs[1:])], dim=1)


def packed_attention(config: Any) -> AbstractContextManager[None]:
    """Within this block the model's forward takes `pack=Pack(...)`."""
    from transformers import AttentionInterface

    AttentionInterface.register(_ATTENTION, _attend)
    return attention(config, _ATTENTION)


@contextmanager
def attention(config: Any, implementation: str) -> Iterator[None]:
    """Use another attention implementation within this block."""
    before = config._attn_implementation
    config._attn_implementation = implementation
    try:
        yield
    finally:
        config._attn_implementation = before


def _attend(
    module: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    mask: None,
    *,
    pack: Pack,
    **options: Any,
) -> tuple[Tensor, None]:
    if pack.padding is not None:
        padding = pack.by_length if is_large(query, pack.padding.growth) else pack.padding
        groups = zip(*map(padding.groups, (query, key, value)), strict=True)
        return padding.pack(
            *(sdpa(module, q, k, v, None, **options)[0] for q, k, v in groups)
        ), None
    if pack.is_masked and not options.get("dropout"):
        return _attend_masked(query, key, value, pack.mask, options.get("scaling")), None
    examples = zip(*map(pack.examples, (query, key, value)), strict=True)
    outputs = [sdpa(module, q, k, v, None, **options)[0] for q, k, v in examples]
    return pack.join(outputs), None


def _attend_masked(
    query: Tensor, key: Tensor, value: Tensor, mask: Tensor, scaling: float | None
) -> Tensor:
    """Map (1, heads, tokens, width) to (1, tokens, heads, width), in at least float32."""
    _, heads, tokens, width = query.shape
    dtype = torch.promote_types(query.dtype, torch.float32)
    queries, keys, values = (each.squeeze(0).to(dtype) for each in (query, key, value))
    masks = mask.to(dtype).repeat(heads // len(keys), 1)
    queries = queries.reshape(len(keys), -1, width)  # the heads that share a key, as more rows
    with torch.autocast("cpu", enabled=False):
        scores = torch.baddbmm(masks, queries, keys.mT, alpha=scaling or width**-0.5)
        attended = scores.softmax(dim=2) @ values
    return attended.view(1, heads, tokens, -1).transpose(1, 2).to(value.dtype)
