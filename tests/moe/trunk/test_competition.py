"""CompeteSMoE's formulas on small cases, and the layer's competitions over a network in memory."""

from __future__ import annotations

import itertools
import math

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.moe.trunk.competition import Competition, Contest, Responses
from murmura.moe.trunk.gate import expert_scores
from murmura.moe.trunk.layer import RemoteMixtureOfExperts
from testkit import virtual_time
from testkit.moe.nodes import (
    GRID,
    SGD,
    WIDTH,
    expert_of,
    in_thread,
    local_mixture,
    nodes,
    until_known,
)
from tests.moe.trunk.layers import UIDS, layer_of, rows, spread

PLACES = torch.tensor([uid.place for uid in UIDS])


def seeded(seed: int = 0) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def test_winners_weights_and_losses_of_a_small_case() -> None:
    # Group 0 is contested by experts 0, 1 and 2. Group 1 is routed to experts 0 and 3.
    scores = torch.tensor([[5.0, 3.0, 2.0, 9.0], [1.0, 1.0, 1.0, 1.0]]).log()
    candidates = torch.tensor([[True, True, True, False], [False] * 4])
    groups, columns = torch.tensor([0, 0, 0, 1, 1]), torch.tensor([0, 1, 2, 0, 3])
    softplus = torch.tensor([[1.0, 1.0], [3.0, 1.0], [1.0, 5.0], [1.0, 1.0], [7.0, 7.0]])
    y = softplus.expm1().log()  # so group 0 has the affinities 1, 2 and 3
    contest = Contest(scores, candidates, Responses(groups, columns, y), k=2)
    assert contest.used.tolist() == [[False, True, True, False], [True, False, False, True]]

    used = Responses(groups[1:], columns[1:], y[1:])
    routed = torch.tensor([[0.6, 0.4, 0.0, 0.0], [0.5, 0.0, 0.0, 0.5]])
    expected = torch.tensor([[0.0, 2 / 5, 3 / 5, 0.0], [0.5, 0.0, 0.0, 0.5]])
    torch.testing.assert_close(contest.weights(routed, used), expected)

    total = math.exp(1) + math.exp(2) + math.exp(3)
    errors = [(p - math.exp(a) / total) ** 2 for p, a in [(0.5, 1), (0.3, 2), (0.2, 3)]]
    cosine = float(F.cosine_similarity(y[1], y[2], dim=0))
    loss = sum(errors) / 3 + 0.1 * sum(errors[1:]) / 2 + 0.5 * cosine
    assert float(contest.loss(used)) == pytest.approx(loss, rel=1e-5)


def test_affinities_that_underflow_give_finite_weights_and_gradients() -> None:
    y = torch.full((2, 3), -1e3, requires_grad=True)
    responses = Responses(torch.tensor([0, 0]), torch.tensor([0, 1]), y)
    contest = Contest(torch.zeros(1, 2), torch.ones(1, 2, dtype=torch.bool), responses, k=2)
    weights = contest.weights(torch.zeros(1, 2), responses)
    assert weights.tolist() == [[0.5, 0.5]]
    assert torch.autograd.grad(1e3 * weights[0, 0], y)[0].isfinite().all()


@pytest.mark.parametrize("experts", [1, 4, 16, 256])
def test_the_candidates_are_the_gates_choices_and_a_bounded_number_of_others(experts: int) -> None:
    scores = torch.randn(40, experts, generator=seeded())
    candidates = Competition(share=0.25, challengers=3).sample(scores, 2, seeded())
    assert sorted(candidates.sum(dim=1).tolist()) == [0] * 30 + [min(5, experts)] * 10
    chosen = candidates.gather(1, scores.topk(min(2, experts), dim=1).indices)
    assert chosen[candidates.any(dim=1)].all()


def test_a_batch_of_one_competes_at_the_share_and_challengers_are_uniform() -> None:
    competition, generator = Competition(share=0.25, challengers=1), seeded()
    scores = torch.tensor([[3.0, 2.0, 1.0]])
    drawn = torch.cat([competition.sample(scores, 1, generator) for _ in range(1000)])
    assert drawn.float().mean(dim=0).tolist() == pytest.approx([0.25, 0.125, 0.125], abs=0.04)


def test_distillation_teaches_the_scores_the_ranking_of_the_responses() -> None:
    scores = torch.tensor([[2.0, 1.0, 0.0, -1.0]], requires_grad=True)
    strengths = torch.tensor([[0.0], [1.0], [2.0], [3.0]])
    competition, generator = Competition(share=1.0, challengers=2), seeded()
    optimizer = torch.optim.SGD([scores], lr=10.0)
    for _ in range(150):
        candidates = competition.sample(scores.detach(), 1, generator)
        groups, columns = candidates.nonzero(as_tuple=True)
        contest = Contest(scores, candidates, Responses(groups, columns, strengths[columns]), k=1)
        groups, columns = contest.used.nonzero(as_tuple=True)
        optimizer.zero_grad()
        torch.autograd.backward(contest.loss(Responses(groups, columns, strengths[columns])))
        optimizer.step()
    target = F.softplus(strengths).T.softmax(dim=1)
    torch.testing.assert_close(scores.softmax(dim=1), target, rtol=0, atol=0.01)


def full_competition(
    x: Tensor, scores: Tensor, modules: list[nn.Module], k: int
) -> tuple[Tensor, Tensor]:
    """Return the output and loss of the paper's competition among all experts; x is (G, size, C)."""
    y = torch.stack([module(x).flatten(1) for module in modules], dim=1)  # (G, N, E)
    affinities = F.softplus(y).mean(dim=2)
    strongest, winners = affinities.topk(k, dim=1)
    won = y[torch.arange(len(y))[:, None], winners]  # (G, k, E)
    out = (strongest[:, :, None] * won).sum(dim=1) / strongest.sum(dim=1, keepdim=True)
    policy, target = scores.softmax(dim=1), affinities.detach().softmax(dim=1)
    loss = F.mse_loss(policy, target)
    loss = loss + 0.1 * F.mse_loss(policy.gather(1, winners), target.gather(1, winners))
    pairs = list(itertools.combinations(range(k), 2))
    for a, b in pairs:
        loss = loss + 0.5 * F.cosine_similarity(won[:, a], won[:, b]).mean() / len(pairs)
    return out.view(x.shape), loss


@pytest.mark.parametrize(("k", "size"), [(1, 1), (2, 1), (3, 1), (2, 4)])
@pytest.mark.parametrize("alive", [4, 3])
def test_with_every_row_and_expert_the_layer_computes_the_papers_competition(
    k: int, size: int, alive: int
) -> None:
    async def main() -> None:
        async with nodes(3) as (network, made):
            hosted = [await made[1 + (i >= alive)].serve(uid) for i, uid in enumerate(UIDS)]
            await until_known(made[0], len(UIDS))
            network.crash(made[2].me)
            route = "token" if size == 1 else "sample"
            layer = layer_of(made[0], k=k, router="compete", compete_share=1.0, route=route)
            x = rows().view(-1, size, WIDTH).requires_grad_()
            inputs = [x, *layer.parameters()]

            def differentiate() -> tuple[Tensor, ...]:
                y = layer(x)
                loss = y.square().mean() + layer.competition_loss
                return y, layer.competition_loss, *torch.autograd.grad(loss, inputs)

            found = await in_thread(differentiate)
            assert layer.stats.experts_missing == len(UIDS) - alive
            modules = [expert_of(uid) for uid in UIDS[:alive]]
            scores = expert_scores(layer.gate(x.mean(dim=1)), PLACES[:alive])
            y, auxiliary = full_competition(x, scores, modules, k)
            torch.autograd.backward(y.square().mean() + auxiliary)
            torch.testing.assert_close(found, (y, auxiliary, *(each.grad for each in inputs)))
            for module, stepped in zip(modules, hosted[:alive], strict=True):
                torch.optim.SGD(module.parameters(), lr=SGD.lr).step()
                torch.testing.assert_close(stepped.state_dict(), module.state_dict())

    virtual_time.run(main)


def test_only_competing_rows_change_and_only_winners_get_a_backward_call() -> None:
    async def main() -> None:
        async with nodes(3) as (_, made):
            await spread(list(made))
            layer = layer_of(
                made[0],
                router="compete",
                compete_share=0.25,
                compete_challengers=2,
                generator=seeded(),
            )
            x, modules = rows(), [expert_of(uid) for uid in UIDS]
            y = await in_thread(layer, x)
            await in_thread(y.sum().backward)
            scores = expert_scores(layer.gate(x), PLACES)
            competing = Competition(0.25, 2).sample(scores, 2, seeded()).any(dim=1, keepdim=True)
            won = full_competition(x[:, None], scores, modules, 2)[0][:, 0]
            routed = local_mixture(x, scores, modules, 2)
            torch.testing.assert_close(y, torch.where(competing, won, routed))
            assert sum(layer.stats.loads.values()) == 12 * 2 + 3 * 2
            experts = [e for node in made for e in node.peer.server.experts.values()]
            assert sum(expert.stats.backward_rows for expert in experts) == 12 * 2

    virtual_time.run(main)


@pytest.mark.parametrize(("training", "gradients"), [(False, True), (True, False)])
def test_experts_compete_only_in_training_steps(training: bool, gradients: bool) -> None:
    async def main() -> None:
        async with nodes(3) as (_, made):
            await spread(list(made))
            layer = layer_of(made[0], router="compete", compete_share=1.0)
            await in_thread(layer, rows())
            assert layer.competition_loss != 0
            layer.stats.loads.clear()

            def evaluate(module: nn.Module) -> object:
                with torch.set_grad_enabled(gradients):
                    return module.train(training)(rows())

            ours, plain = [await in_thread(evaluate, each) for each in (layer, layer_of(made[0]))]
            torch.testing.assert_close(ours, plain, rtol=0, atol=0)
            assert layer.competition_loss == 0
            assert sum(layer.stats.loads.values()) == 12 * 2

    virtual_time.run(main)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"router": "xmoe"}, "one of top-k, x-moe, compete, not 'xmoe'"),
        ({"router": "compete", "compete_share": 0.0}, "compete_share must be above 0"),
        ({"router": "compete", "compete_share": math.nan}, "compete_share must be above 0"),
        ({"router": "compete", "compete_challengers": 0}, "compete_challengers must be at least"),
    ],
)
def test_invalid_router_options_are_refused(options: dict[str, object], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        RemoteMixtureOfExperts(None, GRID, WIDTH, **options)  # type: ignore[arg-type]
