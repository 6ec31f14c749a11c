"""The floor for a LoRA step on short rows: one Llama, written out in plain torch.

Projections of one input are joined, each frozen weight is stored for both passes, the rows are
packed behind their common prefix, and only the answers get logits.

Shapes: N tokens in the packed row, C width.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import AutoModelForCausalLM


class Tokens(NamedTuple):
    prompt: list[int]
    answer: list[int]


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, transposed: Tensor) -> Tensor:
        ctx.transposed = transposed
        return F.linear(x, weight)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        return F.linear(gradient, ctx.transposed), None, None


class _Frozen(nn.Module):
    def __init__(self, *layers: nn.Linear) -> None:
        super().__init__()
        self._weight = torch.cat([layer.weight for layer in layers])
        self._transposed = self._weight.T.contiguous()

    def forward(self, x: Tensor) -> Any:
        return _Product.apply(x, self._weight, self._transposed)  # type: ignore[no-untyped-call]


class _Adapted(nn.Module):
    def __init__(self, rank: int, scale: float, *layers: nn.Linear) -> None:
        super().__init__()
        self._frozen = _Frozen(*layers)
        self._scale = scale
        self._down = nn.Linear(layers[0].in_features, rank * len(layers), bias=False).weight
        self._ups = nn.ParameterList(torch.zeros(layer.out_features, rank) for layer in layers)

    def forward(self, x: Tensor) -> Tensor:
        up = torch.block_diag(*self._ups) if len(self._ups) > 1 else self._ups[0]  # type: ignore[no-untyped-call]
        narrow = F.linear(x, self._down.to(x.dtype))
        return torch.addmm(self._frozen(x), narrow, up.to(x.dtype).T, alpha=self._scale)


class _Layer(nn.Module):
    def __init__(self, layer: Any, rank: int, scale: float) -> None:
        super().__init__()
        attention, mlp = layer.self_attn, layer.mlp
        self._config = attention.config
        self._norms = layer.input_layernorm, layer.post_attention_layernorm
        self._qkv = _Adapted(rank, scale, attention.q_proj, attention.k_proj, attention.v_proj)
        self._output = _Adapted(rank, scale, attention.o_proj)
        self._gate_up = _Adapted(rank, scale, mlp.gate_proj, mlp.up_proj)
        self._down = _Adapted(rank, scale, mlp.down_proj)

    def forward(self, x: Tensor, mask: Tensor, cos: Tensor, sin: Tensor) -> Any:
        heads, shared = self._config.num_attention_heads, self._config.num_key_value_heads
        count, width = len(x), cos.size(1)
        projected = self._qkv(_normalized(self._norms[0], x)).view(count, -1, width)
        rotating, values = projected.transpose(0, 1).float().split([heads + shared, shared])
        queries, keys = (rotating * cos + rotating.roll(width // 2, -1) * sin).split(heads)
        scores = torch.baddbmm(mask, queries.reshape(shared, -1, width), keys.mT, alpha=width**-0.5)
        attended = (scores.softmax(-1) @ values).view(heads, count, width).transpose(0, 1)
        x = x + self._output(attended.reshape(count, -1).to(x.dtype))
        gates, ups = self._gate_up(_normalized(self._norms[1], x)).chunk(2, -1)
        return x + self._down(F.silu(gates) * ups)


class PlainLlama(nn.Module):
    """Its parameters are the adapters."""

    def __init__(self, folder: Path, dtype: torch.dtype, *, rank: int, scale: float) -> None:
        super().__init__()
        network: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=dtype)
        base = network.requires_grad_(False).model
        self._groups = base.config.num_attention_heads // base.config.num_key_value_heads
        self._ends = base.embed_tokens, base.rotary_emb, base.norm
        self._layers = nn.ModuleList(_Layer(layer, rank, scale) for layer in base.layers)
        self._head = _Frozen(network.lm_head)

    def forward(self, rows: Sequence[Tokens]) -> Tensor:
        """Return the mean loss of the answers' tokens."""
        embed, rotary, norm = self._ends
        tokens, positions, owners, asked = _packed(rows)
        is_visible = ((owners[:, None] == owners) | (owners < 0)).tril()
        mask = torch.where(is_visible, 0.0, -torch.inf).repeat(self._groups, 1)
        x = embed(tokens)
        cos, sin = (wave[0] for wave in rotary(x.float(), positions[None]))
        sin[:, : sin.size(1) // 2] *= -1
        for layer in self._layers:
            x = layer(x, mask, cos, sin)
        answers = torch.tensor([token for row in rows for token in row.answer])
        return F.cross_entropy(self._head(_normalized(norm, x[asked.bool()])).float(), answers)


def _normalized(norm: Any, x: Tensor) -> Tensor:
    return F.rms_norm(x, norm.weight.shape, norm.weight, norm.variance_epsilon)


def _packed(rows: Sequence[Tokens]) -> Tensor:
    """Return (4, N): each token, its position, its row or -1, and whether it predicts an answer."""
    columns = zip(*(row.prompt for row in rows), strict=False)
    prefix = next(at for at, column in enumerate(columns) if len(set(column)) > 1)
    places = [(token, at, -1, False) for at, token in enumerate(rows[0].prompt[:prefix])]
    for owner, (prompt, answer) in enumerate(rows):
        rest = enumerate((prompt + answer)[prefix:-1], prefix)
        places += [(token, at, owner, at >= len(prompt) - 1) for at, token in rest]
    return torch.tensor(places).T
