"""Models whose parameters differ from their base, and their loaded exports."""

import torch

from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.huggingface.folders import transformers

TOKENS = torch.arange(5, 25)[None]
load = transformers.AutoModelForCausalLM.from_pretrained


@torch.no_grad()
def perturbed(run, stages=1):
    """Return changed trainable parameters, and the logits that the run's own stages give with them."""
    torch.manual_seed(0)
    parameters, x = {}, TOKENS
    for stage in range(stages):
        module = build_stage(run.model, stages, stage, 0)
        for name, parameter in module.named_parameters():
            if parameter.requires_grad:
                parameters[name] = parameter.add_(0.05 * torch.randn_like(parameter)).detach()
        x = module(x)
    return parameters, x


def trained(run, steps):
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b"x"), seed=0)
    for _ in range(steps):
        learner.train_batch()
    return learner.hosted
