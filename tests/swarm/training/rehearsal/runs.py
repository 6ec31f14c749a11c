"""Runs whose loss compares a model with its reference."""

from dataclasses import replace

import torch

from murmura.swarm.inputs.models.initial import fill_uniform


def rehearsing(run, rehearsal):
    return replace(run, training=replace(run.training, rehearsal=rehearsal))


@torch.no_grad()
def tuned(module):
    """Change the trained weights by their names, as a checkpoint would."""
    for name, weight in module.named_parameters():
        if weight.requires_grad:
            change = torch.empty_like(weight)
            fill_uniform(change, name=name, deviation=0.1, seed=1)
            weight.add_(change)
    return module


def predictions(network, row):
    row = torch.tensor(row)
    logits = network(row.maximum(~row)[None]).logits[0, :-1]
    return logits[row[1:] >= 0], row[1:][row[1:] >= 0]


def assert_close(found, wanted):
    assert found.keys() == wanted.keys()
    for name, gradient in wanted.items():
        assert (found[name] - gradient).norm() <= 0.03 * gradient.norm(), name
