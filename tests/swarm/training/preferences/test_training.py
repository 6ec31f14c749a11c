"""Whole models and stages compute the DPO loss that plain `transformers` and `peft` give."""

import math
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F

pytest.importorskip("peft", reason="the extra `huggingface` is not installed")

from peft import PeftModel
from transformers import AutoModelForCausalLM

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.swarm.pipeline.planning.measure import measure
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.pipeline.transfer.shapes import has_length
from murmura.swarm.training.learner.batch import tensors_of
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import new
from testkit.swarm.huggingface.families import write_family
from tests.swarm.training.rehearsal.runs import assert_close, predictions, tuned


@pytest.fixture(params=["new adapters", "existing adapters"])
def start(request, base, adapters):
    """Return the value of --model, and the reference model."""
    reference = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    if request.param == "new adapters":
        return base, reference
    return adapters, PeftModel.from_pretrained(reference, adapters)


def lead(network, pair):
    chosen, rejected = (F.cross_entropy(*predictions(network, r), reduction="sum") for r in pair)
    return rejected - chosen


def gradients_of(module):
    return {name: p.grad for name, p in module.named_parameters() if p.requires_grad}


def expected_step(run, task, reference):
    module = tuned(task.build(0))
    pairs = map(task.text.read_pair, task.text.training_at(range(run.training.batch), 0))
    margins = torch.stack([lead(module.network, p) - lead(reference, p).detach() for p in pairs])
    loss = -F.logsigmoid(run.training.beta * margins).mean()
    assert abs(loss - math.log(2)) > 0.01
    loss.backward()
    return loss.item(), gradients_of(module)


def test_a_whole_model_in_any_microbatches(data, start):
    run = new(data, start[0], rank=2, edit={"beta": 2.0})
    task = open_task(run)
    loss, gradients = expected_step(run, task, start[1])
    module = tuned(task.build(0))
    module.fuse()
    batch = task.batch_at(range(run.training.batch))
    for size, module.activation_budget in ((None, None), (1, 0)):
        module.zero_grad()
        found = sum(task.loss(module, p) * len(p.x) for p in batch.parts(size)) / len(batch.x)
        found.backward()
        assert found.item() == pytest.approx(loss, rel=1e-3)
        assert_close(gradients_of(module), gradients)


def test_stages_compute_the_same_step(data, start):
    run = new(data, start[0], rank=2, stages=3, edit={"beta": 2.0})
    loss, gradients = expected_step(run, open_task(run), start[1])
    first, middle, last = stages = [HostedStage(run, stage) for stage in range(3)]
    for stage in stages:
        tuned(stage.module)
    dataset, count, found = load_dataset(run), run.training.batch, 0.0
    for index in range(count):
        x, targets = tensors_of(dataset.training_batch(0, index))
        Boundary(run, None)._check_tokens_untrusted(targets, "targets")
        assert has_length(run, x.size(1))
        assert not has_length(run, x.size(1) - 2)
        hidden = first.forward(x)
        result = last.loss(middle.forward(hidden), targets, count=True)
        first.backward(x, middle.backward(hidden, result.grad_x, count=True), count=True)
        found += result.losses[0] / count
    assert found == pytest.approx(loss, rel=1e-3)
    views = [stage.layout.views(stage.gradient() / count) for stage in stages]
    assert_close({name: view for each in views for name, view in each.items()}, gradients)
    assert not has_length(run, pipeline_of(run).length_max + 4)


def test_the_validation_loss_starts_at_log_2_although_fillers_complete_its_batch(data, start):
    run = new(data, start[0], rank=2, batch=4, validation=0.25)
    task = open_task(replace(run, training=replace(run.training, evaluation_samples=3)))
    assert task.evaluate(task.build(0)).loss == pytest.approx(math.log(2), abs=1e-4)


def test_stages_keep_8_bits_on_a_slow_link_and_can_be_measured(data, tmp_path):
    base = write_family("smollm2", tmp_path / "wide", num_hidden_layers=2, hidden_size=256)
    options = {"rank": 2, "stages": 2, "upload": 1e4}
    assert new(data, base, teach="skill", **options).table.activations == "int4"
    run = new(data, base, **options)
    assert run.table.activations == "int8"
    assert len(list(measure(run, "", 0.01, device="cpu"))) == 2
