"""The base model's predictions are computed on the device, and give the loss that a CPU has."""

from dataclasses import replace

import pytest

from murmura.protocols.run.training import RehearsalSpec
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.training.learner.batch import tensors_of
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder
from tests.devices.card import NAME


@pytest.mark.parametrize("rank", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_whole_models_and_stages_rehearse(card, tmp_path, rank):
    model = make_folder(tmp_path / "model", num_hidden_layers=2)
    run = new(write_rows(tmp_path / "faq.jsonl", faq(2)), model, rank=rank, stages=2)
    run = replace(run, training=replace(run.training, rehearsal=RehearsalSpec(context=8)))
    x, targets = tensors_of(load_dataset(run).training_batch(0, 0))

    def losses(device):
        task = open_task(run)
        learner = Learner(run, task, task.batches(0, salt=b""), seed=0, device=device)
        first, last = (HostedStage(run, stage, device) for stage in range(2))
        result = last.loss(first.forward(x), targets, count=True)
        first.backward(x, result.grad_x, count=True)
        return learner.train_batch().loss, *result.losses

    assert losses(NAME) == pytest.approx(losses("cpu"), rel=0.02)
