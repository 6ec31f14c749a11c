"""Equal members of a collective run as one batched model, without codec, overlap or defences.

The model, the data order, Muon, the outer step and the recipe's rates are the product's.
"""

from __future__ import annotations

from unittest import mock

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.protocols.collective.recipe import Setup, efficiency, lr_scale, outer_rates
from murmura.protocols.collective.settings import CollectiveSpec, budget_of
from murmura.protocols.run import RunSpec
from murmura.protocols.run.optimizer import MuonSpec
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.inputs.models import byte_transformer
from murmura.swarm.runtime.hosting.flat import FlatLayout
from murmura.swarm.runtime.hosting.muon import FlatMuon
from murmura.swarm.runtime.hosting.schedule import learning_rate
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task


def setup_of(run: RunSpec, *, peers: int, batch: int, rounds: int) -> Setup:
    """Divide the run's samples among the rounds, and among peers with this local batch."""
    steps = budget_of(run).samples // (rounds * peers * batch)
    targets = (batch * steps,) * peers
    return Setup((batch,) * peers, targets, 1.0, 1.0, efficiency(budget_of(run), targets, steps))


def final_loss(run: RunSpec, setup: Setup) -> float:
    """Train the run, and return its validation loss."""
    assert isinstance(run.optimizer, MuonSpec)
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
    outer = Replica(learner, run.settings(CollectiveSpec)).outer
    models = nn.ModuleList(task.build(run.seed) for _ in setup.batches)
    rows = _rows(models, learner.layout)
    joint, gradient = torch.empty(2, rows.numel())
    joint[rows] = outer.parameters
    muon = FlatMuon(run.optimizer, joint, models)

    budget = budget_of(run)
    scale = lr_scale(budget, setup)
    per_step = sum(setup.batches)
    per_round = sum(setup.targets)
    rates = outer_rates(budget.recipe, setup.targets, budget.samples / per_round)
    for step, start in enumerate(range(0, budget.samples, per_step)):
        end = start + per_step
        gradients = _gradients(learner, joint.take(rows), range(start, end))
        gradient[rows] = gradients.renorm(2, 0, run.optimizer.clip_norm)
        rate = scale * learning_rate(run.optimizer, step=start / budget.batch, steps=budget.steps)
        muon.apply(gradient, rate=rate, step=step)
        if end % per_round == 0:
            mean = outer.parameters - joint.take(rows).mean(0)
            outer.step(0, mean, last=end == budget.samples, rates=rates)
            joint[rows] = outer.parameters
    return learner.evaluate_on(outer.parameters).loss


def _rows(models: nn.ModuleList, layout: FlatLayout) -> Tensor:
    """Return where each model's parameters are in the vector of all models, (peers, n)."""
    joint = FlatLayout.of(models)
    places = joint.views(torch.arange(joint.elements))
    names = (f"{index}.{piece.name}" for index in range(len(models)) for piece in layout.pieces)
    return torch.cat([places[name].flatten() for name in names]).view(len(models), -1)


def _gradients(learner: Learner, local: Tensor, positions: range) -> Tensor:
    """Return each replica's gradient (peers, n) on its share of these samples."""

    def loss(weights: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        logits = torch.func.functional_call(learner.hosted.module, weights, inputs)
        return F.cross_entropy(logits.flatten(0, 1), targets.flatten().long())

    batch = learner.batch_at(positions)
    shares = (torch.unflatten(rows, 0, (len(local), -1)) for rows in (batch.x, batch.y))
    weights = torch.vmap(learner.layout.views)(local)
    with mock.patch.object(byte_transformer, "attend", _causal_attention):
        by_name = torch.vmap(torch.func.grad(loss))(weights, *shares)
    return torch.cat([gradient.flatten(1) for gradient in by_name.values()], dim=1)


def _causal_attention(query: Tensor, key: Tensor, value: Tensor, mask: None) -> Tensor:
    """`vmap` cannot batch the fused kernel."""
    future = nn.Transformer.generate_square_subsequent_mask(query.size(-2))
    return torch.softmax(query @ key.mT / query.size(-1) ** 0.5 + future, dim=-1) @ value
