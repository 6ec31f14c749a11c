"""A decoder-only byte-level transformer that can be split into stages. Design choices:

- Every parameter is a matrix: there are no biases or norm gains (as in nanochat).
- Rotary positions (arXiv:2104.09864), so stage 0 has no position table.
- The head and the embedding are untied, because they live on different peers.
- A smooth activation (GELU) and no zero-initialized matrix, so nothing amplifies rounding errors.
  Summing gradients in a different order must give the same weights up to rounding (docs/contributing/decisions.md).

Shapes: B sequences, T tokens, C = model.width, H heads, D = C / H.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Final, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.protocols.run import ByteTransformerSpec
from murmura.swarm.inputs.models.attention import attend
from murmura.swarm.inputs.models.contract import StageModule
from murmura.swarm.inputs.models.cut import Cut, cut_of
from murmura.swarm.inputs.models.initial import fill_uniform, forked_rng

VOCABULARY: Final = 256
_ROTARY_BASE: Final = 10_000.0
_TOKEN_BITS: Final = 8


def build(spec: ByteTransformerSpec, cut: Cut, seed: int) -> ByteTransformerStage:
    """Build one stage with its initial weights, on the CPU."""
    with forked_rng():  # torch's own initial values, drawn from the global generator, are not kept
        module = ByteTransformerStage(spec, cut).to(getattr(torch, spec.dtype))
    for name, parameter in module.named_parameters():
        # All link ends are initialized identically, from the first stage's token embedding.
        same = {"tokens.weight": "embedding.weight", "directions": "directions"}.get(
            name.removeprefix("links.").partition(".")[2], name
        )
        fill_uniform(parameter, name=same, deviation=_initial_deviation(same, spec), seed=seed)
    return module


def _initial_deviation(name: str, spec: ByteTransformerSpec) -> float:
    """Scale residual branches down with depth (GPT-2) to preserve the stream's initial magnitude."""
    if name.startswith("embedding.") or name == "directions":
        return 1.0  # only the basis angles matter, and larger values rotate more slowly
    if name.startswith("head."):
        return 0.02  # nearly equal logits: the first loss is ln 256
    if name.endswith(".down.weight"):
        return 0.5 / math.sqrt(spec.width * spec.layers)
    if name.endswith(".project.weight"):
        return 1.0 / math.sqrt(2 * spec.width * spec.layers)
    return 1.0 / math.sqrt(spec.width)


def _norm(x: Tensor) -> Tensor:
    return F.rms_norm(x, (x.size(-1),))


class ByteCache:
    """The keys and values of one sequence at one stage."""

    can_rewind = True

    def __init__(self) -> None:
        self.length = 0
        self.layers: defaultdict[str, list[Tensor]] = defaultdict(list)
        """Keys and values, (B, H, length, D) each."""

    @property
    def nbytes(self) -> int:
        return sum(tensor.nbytes for pair in self.layers.values() for tensor in pair)

    def feed(self, stage: ByteTransformerStage, x: Tensor) -> Tensor:
        """Like the stage's `forward`, for the next tokens."""
        y: Tensor = stage(x, self)
        self.length += x.size(1)
        return y

    feed_each = feed

    def rewind(self, count: int) -> None:
        self.length -= count
        for pair in self.layers.values():
            pair[:] = [tensor[:, :, : self.length] for tensor in pair]


class Attention(nn.Module):
    """Causal self-attention."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.query_key = nn.Linear(width, 2 * width, bias=False)
        self.value = nn.Linear(width, width, bias=False)
        self.project = nn.Linear(width, width, bias=False)

    def forward(
        self, x: Tensor, cos: Tensor, sin: Tensor, past: list[Tensor] | None = None
    ) -> Tensor:
        """`past` has the keys and values of earlier tokens, and is extended."""
        B, T, C = x.shape
        qk = self.query_key(x).view(B, T, 2 * self.heads, C // self.heads)  # (B, T, 2H, D)
        q, k = _rotate(qk, cos, sin).transpose(1, 2).chunk(2, dim=1)  # (B, H, T, D) each
        v = self.value(x).view(B, T, self.heads, C // self.heads).transpose(1, 2)  # (B, H, T, D)
        mask = None
        if past:
            k = torch.cat([past[0], k], dim=2)
            v = torch.cat([past[1], v], dim=2)
            mask = q.new_ones(T, k.size(2), dtype=torch.bool).tril(k.size(2) - T)
        if past is not None:
            past[:] = k, v
        y = attend(q, k, v, mask)  # (B, H, T, D)
        return cast("Tensor", self.project(y.transpose(1, 2).reshape(B, T, C)))


def _rotate(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Rotate each pair (x[i], x[i + D/2]) by its angle. x: (B, T, heads, D); cos, sin: (T, 1, D/2)."""
    a, b = x.chunk(2, dim=-1)  # (B, T, heads, D/2)
    return torch.cat([a * cos - b * sin, a * sin + b * cos], dim=-1)


class Mlp(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return cast("Tensor", self.down(F.gelu(self.up(x))))


class Layer(nn.Module):
    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.attention = Attention(width, heads)
        self.mlp = Mlp(width)

    def forward(
        self, x: Tensor, cos: Tensor, sin: Tensor, past: list[Tensor] | None = None
    ) -> Tensor:
        x = x + self.attention(_norm(x), cos, sin, past)  # (B, T, C)
        return cast("Tensor", x + self.mlp(_norm(x)))  # (B, T, C)


class Link(nn.Module):
    """One end of a bottleneck between stages: projects activations onto an orthonormal basis, or back.

    Tokens are sent too, as eight values each, so each end keeps a per-token table instead of sending that
    component. The basis is an unconstrained matrix, orthonormalized on each use, so optimizer steps need
    no bit-reproducible correction. Both ends are initialized identically and train independently.
    """

    def __init__(self, width: int, passed: int) -> None:
        super().__init__()
        self.directions = nn.Parameter(torch.empty(width, passed - _TOKEN_BITS))
        self.tokens = nn.Embedding(VOCABULARY, width)

    def _orthonormal(self) -> Tensor:
        """Return an orthonormal (C, r) basis that varies smoothly with the weight."""
        q, r = torch.linalg.qr(self.directions)
        return cast("Tensor", q * r.diagonal().sign())

    def narrow(self, x: Tensor, tokens: Tensor) -> Tensor:
        """Map (B, T, C), and the tokens (B, T), to what is sent."""
        places = torch.arange(_TOKEN_BITS, device=x.device)
        passed = (x - self.tokens(tokens)) @ self._orthonormal()
        size = passed.detach().abs().amax(dim=-1, keepdim=True).clamp(min=1)
        signs = (tokens[..., None] >> places & 1).to(x.dtype) * 2 - 1  # signs survive rounding
        return torch.cat([passed, signs * size], dim=-1)

    def widen(self, sent: Tensor) -> tuple[Tensor, Tensor]:
        """Return (B, T, C), and the tokens."""
        places = torch.arange(_TOKEN_BITS, device=sent.device)
        tokens = ((sent[..., -_TOKEN_BITS:] > 0) << places).sum(dim=-1)
        return sent[..., :-_TOKEN_BITS] @ self._orthonormal().T + self.tokens(tokens), tokens


class ByteTransformerStage(StageModule):
    """A contiguous slice of the network. Parameter names are those of the whole model."""

    cos: Tensor
    sin: Tensor

    def __init__(self, spec: ByteTransformerSpec, cut: Cut) -> None:
        super().__init__()
        self.cut = cut
        if cut.is_first:
            self.embedding = nn.Embedding(VOCABULARY, spec.width)
        self.layers = nn.ModuleDict(
            {str(index): Layer(spec.width, spec.heads) for index in cut.layers}
        )
        if cut.is_last:
            self.head = nn.Linear(spec.width, VOCABULARY, bias=False)
        passed = 0 if spec.link is None else spec.link.width
        self.links = nn.ModuleDict(
            {name: Link(spec.width, passed) for name in _ends_of_links(spec, cut)}
        )
        cos, sin = _rotary_tables(spec.context, spec.width // spec.heads)
        self.register_buffer("cos", cos, persistent=False)  # (context, 1, D/2)
        self.register_buffer("sin", sin, persistent=False)

    def forward(self, x: Tensor, cache: ByteCache | None = None) -> Tensor:
        """Map tokens (B, T) or activations (B, T, C) to activations, or to logits (B, T, 256) if last."""
        tokens = x.int()  # unless x is activations, which carry the tokens
        if self.cut.is_first:
            x = self.embedding(tokens)  # (B, T, C)
        start = cache.length if cache else 0
        cos, sin = (table[start : start + x.size(1)] for table in (self.cos, self.sin))
        links = cast("dict[str, Link]", dict(self.links.items()))
        for index, layer in self.layers.items():
            if (end := links.get(f"{index}-in")) is not None:
                x, tokens = end.widen(x)
            x = layer(x, cos, sin, cache.layers[index]) if cache else layer(x, cos, sin)
            if (end := links.get(f"{index}-out")) is not None:
                x = end.narrow(x, tokens)
        return cast("Tensor", self.head(_norm(x))) if self.cut.is_last else x

    def compilable(self) -> list[nn.Module]:
        return list(self.layers.values())

    def loss(self, x: Tensor, targets: Tensor) -> Tensor:
        """Return each sequence's mean cross entropy in nats per token, (B,). The last stage only."""
        logits = self(x)  # (B, T, 256)
        losses = F.cross_entropy(logits.flatten(0, 1), targets.flatten().long(), reduction="none")
        return losses.view(targets.shape).mean(dim=1)


def _ends_of_links(spec: ByteTransformerSpec, cut: Cut) -> list[str]:
    """Name the link ends in these layers: after each stage's last layer and before the next's first."""
    stages = 1 if spec.link is None else spec.link.stages
    ends = []
    for stage in range(1, stages):
        first = cut_of(layers=spec.layers, stages=stages, stage=stage).layers.start
        ends += [f"{first - 1}-out"] if first - 1 in cut.layers else []
        ends += [f"{first}-in"] if first in cut.layers else []
    return ends


def _rotary_tables(context: int, head_width: int) -> tuple[Tensor, Tensor]:
    pairs = head_width // 2
    frequencies = _ROTARY_BASE ** (-torch.arange(pairs, dtype=torch.float64) / pairs)  # (D/2,)
    angles = (
        torch.arange(context, dtype=torch.float64)[:, None, None] * frequencies
    )  # (context, 1, D/2)
    return angles.cos(), angles.sin()
