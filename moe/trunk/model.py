"""A byte transformer whose feed-forward layers are remote mixtures, or local ones as a baseline.

Experts have the shape of the byte transformer's feed-forward layer. Their initial weights derive
from the run's seed and the expert's name, so they are identical on every node.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.moe.calls.network import ExpertNetwork
from murmura.moe.planning.info import EXPERT_PREFIX
from murmura.moe.trunk.competition import Competition, Contest, Responses
from murmura.moe.trunk.gate import balance_loss, expert_scores, gate_class
from murmura.moe.trunk.layer import RemoteMixtureOfExperts, routed_groups
from murmura.protocols.moe.settings import MoeSpec, layer_of
from murmura.protocols.moe.uid import ExpertUID, Grid
from murmura.protocols.run import ByteTransformerSpec
from murmura.swarm.inputs.models import byte_transformer
from murmura.swarm.inputs.models.byte_transformer import ByteTransformerStage
from murmura.swarm.inputs.models.classifier import build_quietly
from murmura.swarm.inputs.models.cut import cut_of
from murmura.swarm.inputs.models.initial import fill_uniform


class FeedForward(nn.Module):
    """An expert: two matrices and a GELU."""

    def __init__(self, width: int, hidden: int) -> None:
        super().__init__()
        self.up = nn.Linear(width, hidden, bias=False)
        self.down = nn.Linear(hidden, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., C) to (..., C)."""
        return cast("Tensor", self.down(F.gelu(self.up(x))))


def build_feed_forward(
    model: ByteTransformerSpec, spec: MoeSpec, uid: ExpertUID, seed: int
) -> FeedForward:
    """Build one expert with its initial weights."""
    expert = cast(
        "FeedForward", build_quietly(lambda: FeedForward(model.width, spec.hidden), model.dtype)
    )
    # The residual branches are scaled down with depth, as in the byte transformer.
    deviations = {
        "up.weight": 1.0 / math.sqrt(model.width),
        "down.weight": 1.0 / math.sqrt(spec.hidden * model.layers),
    }
    for name, parameter in expert.named_parameters():
        fill_uniform(parameter, name=f"experts.{uid}.{name}", deviation=deviations[name], seed=seed)
    return expert


def build_trunk(
    model: ByteTransformerSpec, seed: int, mixture: Callable[[int], nn.Module]
) -> ByteTransformerStage:
    """Build the whole transformer, with `mixture(index)` as the feed-forward layer of each layer.

    The mixtures' own parameters (gates, usually) get initial weights here; those of experts are left alone.
    """
    stage = byte_transformer.build(model, cut_of(layers=model.layers, stages=1, stage=0), seed)
    for index, layer in stage.layers.items():
        made = build_quietly(lambda index=index: mixture(int(index)), model.dtype)  # type: ignore[misc]
        cast("Any", layer).mlp = made
    for name, parameter in stage.named_parameters():
        if ".mlp.gate." in name and parameter.dim() == 2:
            deviation = 1.0 / math.sqrt(parameter.shape[1])
            fill_uniform(parameter, name=name, deviation=deviation, seed=seed)
    return stage


def build_remote(
    model: ByteTransformerSpec, spec: MoeSpec, seed: int, network: ExpertNetwork
) -> ByteTransformerStage:
    """Build the transformer that a node trains: everything but the experts."""
    grids = spec.grids(model.layers)

    def mixture(index: int) -> nn.Module:
        return RemoteMixtureOfExperts(
            network,
            grids[index],
            model.width,
            k=spec.k,
            k_min=spec.k_min,
            route=spec.route,
            router=spec.router,
            scores=spec.scores,
            compete_share=spec.compete_share,
            compete_challengers=spec.compete_challengers,
            noise=spec.noise,
        )

    return build_trunk(model, seed, mixture)


def build_local(model: ByteTransformerSpec, spec: MoeSpec, seed: int) -> ByteTransformerStage:
    """Build the same transformer with all experts in it."""
    grids = spec.grids(model.layers)

    def mixture(index: int) -> nn.Module:
        experts = {uid: build_feed_forward(model, spec, uid, seed) for uid in grids[index].uids()}
        return LocalMixture(grids[index], experts, model.width, spec)

    return build_trunk(model, seed, mixture)


def mixtures(stage: nn.Module) -> Iterable[Any]:
    """Yield the mixtures of a transformer, remote or local, in order."""
    for layer in cast("Any", stage).layers.values():
        yield layer.mlp


def auxiliary_loss(stage: nn.Module, spec: MoeSpec) -> Tensor:
    """Return what the routers add to the loss of the last forward pass, ()."""
    loss = spec.balance * torch.stack([mixture.balance for mixture in mixtures(stage)]).sum()
    if spec.router != "compete":
        return loss
    competition = torch.stack([mixture.competition_loss for mixture in mixtures(stage)]).sum()
    return loss + spec.compete_weight * competition


class LocalMixture(nn.Module):
    """Single-process equivalent of `RemoteMixtureOfExperts` when every expert responds."""

    def __init__(
        self, grid: Grid, experts: dict[ExpertUID, FeedForward], width: int, spec: MoeSpec
    ) -> None:
        super().__init__()
        self.gate = gate_class(spec.router, spec.scores)(width, grid.sizes, noise=spec.noise)
        self.competition = (
            Competition(spec.compete_share, spec.compete_challengers)
            if spec.router == "compete"
            else None
        )
        self.k = spec.k
        self.route = spec.route
        self.experts = nn.ModuleDict(
            {str(uid).replace(".", "-"): module for uid, module in experts.items()}
        )
        self.places = torch.tensor([uid.place for uid in experts])
        self.balance: Tensor = torch.zeros(())
        self.competition_loss: Tensor = torch.zeros(())

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., C) to (..., C)."""
        rows = x.reshape(-1, x.shape[-1])  # (R, C)
        groups, size = routed_groups(x, rows, self.route)  # (G, C)
        rows = rows.view(len(groups), size, x.shape[-1])  # (G, size, C)
        coordinates = self.gate(groups)
        scores = expert_scores(coordinates, self.places)  # (G, N)
        best = scores.topk(self.k, dim=1).indices
        self.balance = balance_loss(scores, best)
        self.competition_loss = torch.zeros_like(self.balance)
        chosen = torch.zeros_like(scores, dtype=torch.bool).scatter(1, best, True)
        weights = self.gate.weights(coordinates, scores, chosen, self.k)  # (G, N)
        candidates = torch.zeros_like(chosen)
        if self.competition is not None and self.training and torch.is_grad_enabled():
            candidates = self.competition.sample(scores.detach(), self.k, self.gate.generator)
        if candidates.any():
            with torch.no_grad():
                responses = self._respond(rows, chosen | candidates)
            contest = Contest(scores, candidates, responses, self.k)
            used = self._respond(rows, contest.used)
            weights = contest.weights(weights, used)
            self.competition_loss = contest.loss(used)
        else:
            used = self._respond(rows, chosen)
        weighted = weights[used.groups, used.columns, None] * used.y
        return torch.zeros_like(rows).flatten(1).index_add(0, used.groups, weighted).view(x.shape)

    def _respond(self, rows: Tensor, asked: Tensor) -> Responses:
        """Run each expert on the groups that `asked` (G, N) marks. Without any, its gradient is 0."""
        columns, groups = asked.T.nonzero(as_tuple=True)
        y = [expert(rows[asked[:, column]]) for column, expert in enumerate(self.experts.values())]
        return Responses(groups, columns, torch.cat(y).flatten(1))


def expert_parameter(uid: ExpertUID, name: str) -> str:
    """Return the name of an expert's parameter in an exported model."""
    index = layer_of(uid)
    return f"layers.{index}.mlp.experts.{str(uid).replace('.', '-')}.{name}"


def name_in_model(part: str, name: str) -> str:
    """Return what a parameter of a part of the run is called in an exported model."""
    if not part.startswith(EXPERT_PREFIX):
        return name
    return expert_parameter(ExpertUID.from_text(part.removeprefix(EXPERT_PREFIX)), name)
