"""Injected training losses. Whether a high learning rate overflows depends on the CPU."""

import itertools

from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.training.learner.learner import Learner

EXPLODED = 1e5


def inject_loss(monkeypatch, loss, steps=range(1, 1 << 30)):
    """Replace the training loss of some steps, counted from 0. Gradients stay as they are."""
    differentiate, stage_losses = Learner._differentiate, HostedStage._losses
    counter = itertools.count()

    def of_learner(learner, batch):
        value, gradient = differentiate(learner, batch)
        return loss if next(counter) in steps else value, gradient

    def of_stage(stage, x, targets):
        values = stage_losses(stage, x, targets)
        is_replaced = values.requires_grad and stage.version in steps
        return values - values.detach() + loss if is_replaced else values

    monkeypatch.setattr(Learner, "_differentiate", of_learner)
    monkeypatch.setattr(HostedStage, "_losses", of_stage)


def collapse_at_high_rates(monkeypatch):
    """Make a step at a rate above 1 leave a model that predicts every token equally."""
    apply = HostedModule.apply

    def collapsing(hosted, gradient, *, rate):
        apply(hosted, gradient, rate=min(rate, 1e-2))
        if rate > 1 or hosted in collapsed:
            collapsed.add(hosted)
            hosted.flat.detach().zero_()

    collapsed = set()
    monkeypatch.setattr(HostedModule, "apply", collapsing)
