"""A mixture of remote experts as an `nn.Module` (Ryabinin and Gusev 2020, arXiv:2002.04013).

Weights are a softmax over the experts that responded. Failed calls are retried on other experts,
and only rows left with fewer than `k_min` responses are an error. Gradients reach the inputs and
the gate through the experts that responded; one that fails the backward call contributes none.

Shapes: R rows, C width, G groups of rows routed together (R if each row is routed alone),
N candidate experts, M rows over all calls of one forward pass.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal

import torch
from torch import Tensor, nn

from murmura.moe.calls.errors import TooFewExpertsError
from murmura.moe.calls.network import Answered, ExpertNetwork
from murmura.moe.trunk.competition import Competition, Contest, Responses
from murmura.moe.trunk.gate import balance_loss, expert_scores, gate_class
from murmura.protocols.moe.dispatch import absurd
from murmura.protocols.moe.settings import COMPETE_CHALLENGERS, COMPETE_SHARE, Router, Scores
from murmura.protocols.moe.uid import ExpertUID, Grid

ROUNDS_MAX: Final = 4
"""Maximum rounds of choosing other experts for rows with too few responses."""
BEAM_MIN: Final = 16
"""Minimum beam size. Rows prefer different experts, and all choose from one beam per batch."""


@dataclass(slots=True)
class _Call:
    """A successful call to one expert for some rows."""

    answered: Answered
    column: int
    """The expert's column in the scores."""
    groups: Tensor
    """(g,) int64"""
    rows: Tensor
    """(m,) int64"""
    x: Tensor
    """(m, C)"""

    def restricted(self, used: Tensor) -> _Call:
        """Return the call with only those groups that use its expert. `used` is (G, N) bool."""
        groups = used[self.groups, self.column]  # (g,)
        rows = groups.repeat_interleave(len(self.rows) // len(groups))  # (m,)
        answered = replace(self.answered, y=self.answered.y[rows])
        return _Call(answered, self.column, self.groups[groups], self.rows[rows], self.x[rows])


@dataclass(slots=True)
class LayerStats:
    experts_missing: int = 0
    """Forward calls that got no valid response."""
    gradients_missing: int = 0
    rerouted_groups: int = 0
    loads: dict[ExpertUID, int] = field(default_factory=dict)
    """Rows sent to each expert."""


class RemoteMixtureOfExperts(nn.Module):
    """Routes each row to the gate's top k experts and returns the weighted sum of their outputs.

    Args:
      network: Finds and calls experts.
      grid: The layer's name and grid dimensions.
      width: Input and output width.
      k: Experts per row or sample.
      k_min: Minimum number of responses; fewer is an error.
      route: `sample` routes once per sample, using the mean over its middle dimensions.
      router, scores, compete_share, compete_challengers: See `MoeSpec`.
      noise: Standard deviation of the noise added to scores in training.
    """

    def __init__(
        self,
        network: ExpertNetwork,
        grid: Grid,
        width: int,
        *,
        k: int = 4,
        k_min: int = 1,
        route: Literal["token", "sample"] = "token",
        router: Router = "top-k",
        scores: Scores = "product",
        compete_share: float = COMPETE_SHARE,
        compete_challengers: int = COMPETE_CHALLENGERS,
        noise: float = 0.0,
        generator: torch.Generator | None = None,
    ) -> None:
        super().__init__()
        if not 1 <= k_min <= k:
            raise ValueError(f"k_min must be between 1 and k ({k}), not {k_min}")
        self.gate = gate_class(router, scores)(width, grid.sizes, noise=noise, generator=generator)
        self.competition = (
            Competition(compete_share, compete_challengers) if router == "compete" else None
        )
        self.grid = grid
        self.k = k
        self.k_min = k_min
        self.route = route
        self._network = network
        self.stats = LayerStats()
        self.balance: Tensor = torch.zeros(())
        """Load-balancing loss of the last forward; add it, weighted, to the loss. See `gate.balance_loss`."""
        self.competition_loss: Tensor = torch.zeros(())
        """Likewise; 0 unless experts competed. See `moe.trunk.competition`."""

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., C) to (..., C). Raises TooFewExpertsError."""
        rows = x.reshape(-1, x.shape[-1])  # (R, C)
        groups, size = routed_groups(x, rows, self.route)  # (G, C); R = G * size
        coordinates = self.gate(groups)  # (G, S_i) for each i
        scores, uids = self._scores(coordinates)  # (G, N)
        # Calls stay on the CPU, also in the graph. Autograd has one thread per GPU: if it waited
        # for answers, an expert on the same GPU could never compute its own backward pass.
        dtype = next(self.gate.parameters()).dtype
        sent, scores = (each.to("cpu", dtype) for each in (rows, scores))
        candidates = self._candidates(scores.detach())
        calls, answered = self._ask(sent.detach(), size, scores.detach(), uids, candidates)
        weights = self.gate.weights(coordinates, scores, answered, self.k)  # (G, N)
        if candidates.any():
            contest = Contest(scores, candidates, _responses(calls, _received(calls)), self.k)
            calls = [call.restricted(contest.used) for call in calls]
            calls = [call for call in calls if len(call.rows)]
            y = self._outputs(sent, calls)
            used = _responses(calls, y)
            weights = contest.weights(weights, used)
            self.competition_loss = contest.loss(used).to(x.device)
        else:
            y = self._outputs(sent, calls)
            self.competition_loss = torch.zeros_like(self.balance)
        return _combine(sent, calls, y, weights).to(x).view(x.shape)

    def _scores(self, coordinates: Sequence[Tensor]) -> tuple[Tensor, Sequence[ExpertUID]]:
        """Return the candidate experts' scores, with noise in training, and set `balance`."""
        groups = len(coordinates[0])
        device = coordinates[0].device
        best = [of.detach().amax(dim=0).tolist() for of in coordinates]
        uids = self._network.find(self.grid, best, beam=max(BEAM_MIN, 4 * self.k))
        if not uids:
            raise TooFewExpertsError(self.grid.layer, rows=groups, k_min=self.k_min, tried=())
        places = torch.tensor([uid.place for uid in uids], device=device)  # (N, D)
        scores = expert_scores(coordinates, places)
        chosen = scores.topk(min(self.k, len(uids)), dim=1).indices
        self.balance = balance_loss(scores, chosen)
        return scores, uids

    def _candidates(self, scores: Tensor) -> Tensor:
        """Return which experts compete for which groups, (G, N) bool. They do so only in training."""
        if self.competition is None or not (self.training and torch.is_grad_enabled()):
            return torch.zeros_like(scores, dtype=torch.bool)
        return self.competition.sample(scores, self.k, self.gate.generator)

    @torch.no_grad()
    def _ask(
        self, rows: Tensor, size: int, scores: Tensor, uids: Sequence[ExpertUID], candidates: Tensor
    ) -> tuple[list[_Call], Tensor]:
        """Call experts until every group has its responses. Return the calls and a (G, N) response mask."""
        answered = torch.zeros(scores.shape, dtype=torch.bool, device=scores.device)
        tried = answered.clone()
        calls: list[_Call] = []
        wanting = torch.arange(len(scores), device=scores.device)  # groups that want more answers
        for round_index in range(ROUNDS_MAX):
            if round_index == 0:
                asked = _best_untried(scores, tried, wanting, self.k) | candidates
            else:
                asked = _best_untried(scores, tried, wanting, 1)
            columns = asked.any(dim=0).nonzero().flatten().tolist()
            chosen = [(column, asked[:, column].nonzero().flatten()) for column in columns]
            if not chosen:
                break
            made = self._call(rows, size, uids, chosen)
            dead = {column for column, _ in chosen} - {call.column for call in made}
            tried |= asked
            for column in dead:
                tried[:, column] = True  # it failed for some groups, so skip it for all
            for call in made:
                answered[call.groups, call.column] = True
            calls += made
            wanting = (answered.sum(dim=1) < self.k_min).nonzero().flatten()
            if not len(wanting):
                return calls, answered
            self.stats.rerouted_groups += len(wanting)
        names = [uid for column, uid in enumerate(uids) if bool(tried[:, column].any())]
        raise TooFewExpertsError(
            self.grid.layer, rows=len(wanting) * size, k_min=self.k_min, tried=names
        )

    def _call(
        self,
        rows: Tensor,
        size: int,
        uids: Sequence[ExpertUID],
        chosen: Sequence[tuple[int, Tensor]],
    ) -> list[_Call]:
        """Call these experts in parallel, and drop unusable responses."""
        width = rows.shape[1]
        offsets = torch.arange(size, device=rows.device)
        indices = [(groups[:, None] * size + offsets).flatten() for _, groups in chosen]
        inputs = [rows.index_select(0, index) for index in indices]
        requests = [(uids[column], x) for (column, _), x in zip(chosen, inputs, strict=True)]
        found = self._network.forward(requests, out_row=(width,))
        calls = [
            _Call(answer, column, groups, index, x)
            for answer, (column, groups), index, x in zip(
                found, chosen, indices, inputs, strict=True
            )
            if answer is not None
        ]
        for uid, x in requests:
            self.stats.loads[uid] = self.stats.loads.get(uid, 0) + len(x)
        kept = self._without_absurd(calls, float(rows.square().mean().sqrt()))
        self.stats.experts_missing += len(requests) - len(kept)
        return kept

    def _without_absurd(self, calls: list[_Call], input_size: float) -> list[_Call]:
        sizes = [float(call.answered.y.square().mean().sqrt()) for call in calls]
        wrong = set(absurd(sizes, input_size))
        for index in wrong:
            self._network.wrong(
                calls[index].answered, "an expert's output is far larger than all others"
            )
        return [call for index, call in enumerate(calls) if index not in wrong]

    def _outputs(self, rows: Tensor, calls: Sequence[_Call]) -> Tensor:
        """Return the outputs of all calls, (M, C), with a graph that leads back through them."""
        if not torch.is_grad_enabled():
            return _received(calls)
        # The second tensor makes autograd come back here even when the rows need no gradient.
        hook = torch.empty((), requires_grad=True)
        y: Tensor = _Outputs.apply(rows, hook, self._network, calls, self.stats)  # type: ignore[no-untyped-call]
        return y


def routed_groups(x: Tensor, rows: Tensor, route: Literal["token", "sample"]) -> tuple[Tensor, int]:
    """Return the gate's input for each group, (G, C), and the number of rows in a group."""
    if route == "token" or x.dim() < 3:
        return rows, 1
    means = x.flatten(1, -2).mean(dim=1)  # (samples, C)
    return means, len(rows) // len(means)


def _best_untried(scores: Tensor, tried: Tensor, wanting: Tensor, count: int) -> Tensor:
    """Return up to `count` experts to ask next for each of the groups `wanting`, (G, N) bool."""
    open_scores = scores[wanting].masked_fill(tried[wanting], -torch.inf)  # (w, N)
    best = open_scores.topk(min(count, scores.shape[1]), dim=1)
    asked = torch.zeros_like(tried)
    asked[wanting[:, None], best.indices] = best.values > -torch.inf
    return asked


def _received(calls: Sequence[_Call]) -> Tensor:
    """Return the outputs of all calls, (M, C), without a graph."""
    return torch.cat([call.answered.y for call in calls])


def _responses(calls: Sequence[_Call], y: Tensor) -> Responses:
    """Label the calls' outputs (M, C) with their groups and experts."""
    groups = torch.cat([call.groups for call in calls])
    columns = torch.cat([torch.full_like(call.groups, call.column) for call in calls])
    return Responses(groups, columns, y.view(len(groups), -1))


def _combine(rows: Tensor, calls: Sequence[_Call], y: Tensor, weights: Tensor) -> Tensor:
    """Return the weighted sum, (R, C), of the calls' outputs (M, C)."""
    index = torch.cat([call.rows for call in calls])  # (M,)
    columns = torch.cat([torch.full_like(call.rows, call.column) for call in calls])  # (M,)
    size = len(rows) // len(weights)
    shares = weights[index // size, columns]  # (M,)
    out = torch.zeros_like(rows)
    return out.index_add(0, index, shares[:, None] * y)


class _Outputs(torch.autograd.Function):
    """Concatenates the outputs of all calls. Backward requests input gradients from the experts."""

    @staticmethod
    def forward(
        ctx: Any,
        rows: Tensor,
        hook: Tensor,
        network: ExpertNetwork,
        calls: Sequence[_Call],
        stats: LayerStats,
    ) -> Tensor:
        ctx.network = network
        ctx.calls = calls
        ctx.stats = stats
        ctx.shape = rows.shape
        return _received(calls)

    @staticmethod
    def backward(ctx: Any, grad_y: Tensor) -> tuple[Tensor | None, ...]:
        calls: Sequence[_Call] = ctx.calls
        pieces = torch.split(grad_y, [len(call.x) for call in calls])
        found = ctx.network.backward(
            [
                (call.answered, call.x, piece.contiguous())
                for call, piece in zip(calls, pieces, strict=True)
            ]
        )
        grad_x = grad_y.new_zeros(ctx.shape)
        for call, grad in zip(calls, found, strict=True):
            if grad is None:
                ctx.stats.gradients_missing += 1
            else:
                grad_x.index_add_(0, call.rows, grad)
        return grad_x, None, None, None, None
