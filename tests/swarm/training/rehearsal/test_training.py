"""Whole models and stages compute the loss that plain `transformers` gives for the same rows."""

from dataclasses import replace
from unittest import mock

import pytest
import torch
import torch.nn.functional as F

pytest.importorskip("transformers", reason="the extra `huggingface` is not installed")

from transformers import AutoModelForCausalLM

from murmura.moe.huggingface.model import build_trunk
from murmura.swarm.inputs.data.corpus.order import sample_at
from murmura.swarm.inputs.huggingface.untuned import Untuned
from murmura.swarm.pipeline.stage import model as stage_model
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.training.learner.batch import tensors_of
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from murmura.swarm.training.rehearsal import whole
from murmura.swarm.training.rehearsal.divergence import divergence, soft_labels_of
from murmura.swarm.training.rehearsal.rows import rehearsed_rows, turn_at
from murmura.swarm.training.rehearsal.variation import varied_examples
from murmura.swarm.whole_model.measure import measure
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.current import write_current
from tests.swarm.training.rehearsal.runs import assert_close, predictions, rehearsing, tuned

RANKS = [2, pytest.param(0, marks=pytest.mark.slow)]


def base_of(run):
    """A frozen copy has 16 bits."""
    dtype = torch.float32 if run.model.lora and run.model.base_bits == 32 else torch.bfloat16
    return AutoModelForCausalLM.from_pretrained(run.model.folder, dtype=dtype).float()


def drift(network, base, row):
    soft = soft_labels_of(predictions(base, row)[0].detach())
    return divergence(predictions(network, row)[0], soft).mean()


def expected_step(run, task):
    """Return the first step's loss and gradients, computed one row at a time."""
    module, base, spec = tuned(task.build(0)), base_of(run), run.training.rehearsal
    positions = range(run.training.batch)
    examples = varied_examples(run, task.text)
    taught = [predictions(module.network, r) for r in examples.training_rows(positions, 0)]
    loss = F.cross_entropy(*map(torch.cat, zip(*taught, strict=True)))
    rows = rehearsed_rows(run)
    for turn in {turn_at(position, spec.share) for position in positions} - {None}:
        row = rows[sample_at(turn, len(rows), "rehearsal:0:")]
        loss += spec.weight * drift(module.network, base, row) / (spec.share * len(positions))
    loss.backward()
    return loss.item(), {n: p.grad for n, p in module.named_parameters() if p.requires_grad}


def weighted(run):
    """The rehearsal then dominates the gradient."""
    return rehearsing(run, replace(run.training.rehearsal, weight=100.0))


def test_labels_are_computed_at_their_first_use_and_once(run_with, monkeypatch):
    monkeypatch.setattr(whole, "soft_labels", labelled := mock.Mock(wraps=whole.soft_labels))
    run = run_with(rank=2)
    task = open_task(run)
    learner = Learner(run, task, task.batches(0, salt=b""), seed=0)
    assert not labelled.called
    batch = task.batch_at(range(run.training.batch))
    loss = learner.loss_on(learner.flat, batch)
    assert 0 < (blocks := labelled.call_count) <= run.training.batch
    assert learner.loss_on(learner.flat, batch) == loss
    assert labelled.call_count == blocks


@pytest.mark.parametrize("rank", RANKS)
def test_a_benchmark_computes_no_labels(run_with, monkeypatch, rank):
    monkeypatch.setattr(whole, "soft_labels", None)
    (found,) = measure(run_with(rank=rank), "", 0.01, device="cpu")
    assert found.value > 0


@pytest.mark.parametrize("rank", RANKS)
def test_a_node_that_has_only_trained_weights_rehearses_the_base_model(run_with, rank):
    run = weighted(run_with(rank=rank))
    task = open_task(run)
    loss, gradients = expected_step(run, task)
    module = tuned(task.build(0))
    batch = task.batch_at(range(run.training.batch))
    assert len(batch.x) == run.training.batch
    for size, module.activation_budget in ((None, None), (1, 0)):
        module.zero_grad()
        found = sum(task.loss(module, p) * len(p.x) for p in batch.parts(size)) / len(batch.x)
        found.backward()
        assert found.item() == pytest.approx(loss, rel=0.01)
        assert_close(
            {n: p.grad for n, p in module.named_parameters() if p.requires_grad}, gradients
        )


@pytest.mark.parametrize("rank", RANKS)
def test_stages_compute_the_same_step(run_with, rank):
    run = weighted(run_with(rank=rank, stages=3))
    loss, gradients = expected_step(run, open_task(run))
    first, middle, last = stages = [stage_model.HostedStage(run, stage) for stage in range(3)]
    for stage in stages:
        tuned(stage.module)
    dataset, count, found = load_dataset(run), run.training.batch, 0.0
    for index in range(count):
        x, targets = tensors_of(dataset.training_batch(0, index))
        Boundary(run, None)._check_tokens_untrusted(targets, "targets")
        hidden = first.forward(x)
        result = last.loss(middle.forward(hidden), targets, count=True)
        first.backward(x, middle.backward(hidden, result.grad_x, count=True), count=True)
        found += result.losses[0] / count
    assert found == pytest.approx(loss, rel=0.01)
    views = [stage.layout.views(stage.gradient() / count) for stage in stages]
    assert_close({name: view for each in views for name, view in each.items()}, gradients)


def test_a_replica_with_mixed_precision_rehearses_like_one_without(run_with, monkeypatch):
    run = run_with(rank=2, stages=3)
    first, last = stage_model.HostedStage(run, 0), stage_model.HostedStage(run, 2)
    tuned(first.module)
    x, targets = tensors_of(load_dataset(run).training_batch(0, 0))
    exact = last.loss(first.forward(x), targets, count=False).grad_x
    monkeypatch.setattr(stage_model, "precision", lambda *_: torch.autocast("cpu", torch.bfloat16))
    error = last.loss(first.forward(x), targets, count=False).grad_x - exact
    start = -run.training.rehearsal.staged_tokens
    assert error[:, :start].any()
    assert error[:, start:].norm() < 1e-4 * exact[:, start:].norm()


def test_a_trunk_computes_its_base_model_without_the_remote_experts(run_with):
    run = run_with(mode="moe")
    trunk = tuned(build_trunk(run.model, 0, lambda _: torch.nn.Module()))
    tokens = torch.arange(3, 43).view(2, -1)
    with Untuned(trunk).model() as base:
        wanted = base_of(run)(tokens).logits
        assert ((base(tokens) - wanted).norm(dim=2) / wanted.norm(dim=2)).median() < 0.01


@pytest.mark.slow
def test_training_drifts_less_on_conversations_that_it_has_not_rehearsed(run_with):
    run = weighted(run_with(rank=2))
    rows, base, drifts = rehearsed_rows(run), base_of(run), []
    unseen = [rows[sample_at(turn, len(rows), "rehearsal:0:")] for turn in range(110, 120)]
    for each in (run, rehearsing(run, None)):
        task = open_task(each)
        learner = Learner(each, task, task.batches(0, salt=b""), seed=0)
        for _ in range(30):
            learner.train_batch()
        drifts.append(sum(drift(learner.hosted.module.network, base, row) for row in unseen))
    assert drifts[0] < drifts[1] / 2


@pytest.mark.slow
@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.parametrize("family", ["qwen3_moe", "gpt_oss", "gemma3", "qwen3_5", "mamba"])
def test_other_architectures_rehearse_their_base_model(tmp_path, family, rank):
    model = write_current(family, tmp_path / "model")
    run = new(write_rows(tmp_path / "faq.jsonl", faq(2)), model, rank=rank)
    task = open_task(rehearsing(run, replace(run.training.rehearsal, context=8)))
    module, tokens = task.build(0), torch.arange(3, 43).view(2, -1)
    before = module(tokens)
    with Untuned(tuned(module)).model() as base:
        error = (base(tokens) - before).norm(dim=2).median()
    assert error < 0.1 * (module(tokens) - before).norm(dim=2).median()
    task.loss(module, task.batch_at([0, 1])).backward()
