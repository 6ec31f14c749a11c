"""One step of a pipeline's stages in this process."""

from dataclasses import replace

import torch

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.swarm.pipeline.stage.model import open_stage
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.pipeline.transfer.shapes import has_length
from murmura.swarm.training.learner.batch import tensors_of


def with_table(run, **keys):
    return replace(run, table=replace(run.table, **keys))


def tuned_stages(run, device="cpu", change=0.02, **options):
    """Return the stages after a random change, without which half of the gradients would be zero."""
    stages = [open_stage(run, s, device, 1 << 30, **options) for s in range(run.table.stages)]
    for stage in stages:
        stage.move(
            change * torch.randn(len(stage.flat), generator=torch.Generator().manual_seed(0))
        )
    return stages


def step_of(stages):
    """Return the first step's mean loss and gradient, with the run's codec between the stages."""
    *earlier, last = stages
    sampler = load_dataset(last.run)
    sent = Boundary(last.run, None).as_received
    count = pipeline_of(last.run).microbatches
    loss = 0.0
    for index in range(count):
        *inputs, targets = tensors_of(sampler.training_batch(0, index))
        assert has_length(last.run, targets.size(1))
        for stage in earlier:
            inputs.append(sent(stage.forward(inputs[-1], key=index).cpu()))
        result = last.loss(inputs.pop(), targets, count=True)
        loss += result.losses[0]
        gradient = result.grad_x
        for stage in reversed(earlier):
            gradient = stage.backward(inputs.pop(), sent(gradient.cpu()), count=True, key=index)
    return loss / count, torch.cat([stage.gradient().cpu() for stage in stages]) / count
