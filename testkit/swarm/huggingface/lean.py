"""Tiny mixtures that are trained from scratch, with experts in 16 or 32 bits."""

from dataclasses import replace

import torch

from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import new, write_rows
from testkit.swarm.export.gguf.exports import write_mixture
from testkit.swarm.huggingface.folders import LETTER


def write_untrained(folder, **config):
    """Return the paths of some text, and of a mixture without weights."""
    rows = [{"text": f"{number}. {LETTER}"} for number in range(60)]
    keys = {"num_hidden_layers": 2, "initializer_range": 0.05} | config
    model = write_mixture(folder / "model", **keys)
    (model / "model.safetensors").unlink()
    return write_rows(folder / "data" / "rows.jsonl", rows), model


def lean_run(folder, **config):
    data, model = write_untrained(folder, **config)
    options = {"batch": 4, "context": 16, "passes": 1, "state_dir": str(folder / "state")}
    return with_optimizer(new(data, model, expert_bits=16, **options), warmup_steps=0)


def with_optimizer(run, **keys):
    return replace(run, optimizer=replace(run.optimizer, **keys))


def learner_of(run, salt=b"", **options):
    task = open_task(run)
    return Learner(run, task, task.batches(0, salt=salt), seed=run.seed, **options)


def momentum_vector(learner):
    """Return the momenta of a learner's 16-bit experts, on the host."""
    momenta = learner.whole.experts.momenta
    return torch.cat([momenta[name].values.flatten().float().cpu() for name in sorted(momenta)])
