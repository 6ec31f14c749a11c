"""Layers that come from the host give the bits of resident ones."""

import gc
from dataclasses import replace

import pytest
import torch

from murmura.node.commands.results.exported import open_export
from murmura.swarm.inputs.huggingface import streaming
from murmura.swarm.inputs.huggingface.language_model import CachedSession
from murmura.swarm.inputs.models import residency
from murmura.swarm.inputs.models.residency import Residency
from murmura.swarm.pipeline.stage.model import open_stage
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from murmura.swarm.runtime.hosting import device
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.training.learner.batch import tensors_of
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.devices import streams
from testkit.devices.costs import CARDS
from testkit.swarm.huggingface.logits import logits_of
from testkit.swarm.huggingface.streamed import LAYERS, WIDE, streamable_run
from testkit.swarm.staged_steps import with_table
from tests.devices.card import NAME, SETTING

slow = pytest.mark.slow


@pytest.fixture
def stream(monkeypatch):
    """Sets how many layers the next model streams."""
    return lambda count: monkeypatch.setattr(Residency, "streamed_layers", lambda *_: count)


def learner_of(run):
    task = open_task(run)
    speedups = Speedups(fused=True, float16=True)
    return Learner(run, task, task.batches(0, salt=b""), seed=0, device=NAME, speedups=speedups)


def trained(run, *, recomputes=False):
    """Return the losses and the parameters of two steps, with a validation between them."""
    learner = learner_of(run)
    learner.passes.microbatches._gpu = None  # the microbatches must not depend on the free memory
    learner.passes.microbatches._tokens_max = 64
    if recomputes:
        learner.hosted.module.activation_budget = 0
    losses = learner.train_batch().loss, learner.evaluate().loss, learner.train_batch().loss
    return torch.tensor(losses), learner.flat.cpu()


def assert_same(actual, expected):
    if NAME == "card:0":
        torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    else:  # a real GPU adds some gradients in the order of its threads
        assert device.relative_error(actual, expected) < 0.01


@pytest.mark.parametrize(
    ("kind", "bits", "capability", "count", "recomputes"),
    [
        ("qwen2", 16, (8, 0), LAYERS, False),
        ("qwen3_moe", 8, (8, 0), 3, True),
        pytest.param("qwen3", 4, (8, 0), LAYERS, True, marks=slow),
        pytest.param("gpt2", 16, (6, 1), 3, False, marks=slow),
        pytest.param("qwen3_moe", 16, (6, 1), LAYERS, False, marks=slow),
        pytest.param("llama", 4, (7, 5), 4, True, marks=slow),
    ],
)
def test_steps_give_the_same_bits(
    card, stream, tmp_path, kind, bits, capability, count, recomputes
):
    card.capability = capability
    run = streamable_run(tmp_path, kind, bits)
    expected = trained(run, recomputes=recomputes)
    stream(count)
    assert_same(trained(run, recomputes=recomputes), expected)


@slow
def test_a_late_thread_gives_the_same_bits(card, stream, tmp_path, monkeypatch):
    run = streamable_run(tmp_path)
    expected = trained(run)
    stream(LAYERS)
    monkeypatch.setattr(streaming, "ThreadPoolExecutor", streams.Deferred)
    assert_same(trained(run), expected)


@pytest.mark.parametrize("problem", ["still reads", "still writes"])
def test_the_simulated_card_notices_a_missing_wait(card, problem):
    def refill_and_read():
        with torch.card.stream(torch.card.Stream(NAME)):
            slot.copy_(torch.ones(4), non_blocking=True)
        slot.sum()

    card.require_simulation()
    slot = torch.zeros(4, device=NAME)
    slot.sum()
    if problem == "still writes":
        (event := torch.card.Event()).record()
        event.synchronize()
    with pytest.raises(streams.RaceError, match=problem):
        refill_and_read()


@slow
def test_a_stage_gives_the_same_bits_with_calls_in_any_order(card, stream, tmp_path):
    def calls():
        stage = open_stage(run, 0, SETTING)
        outputs = [stage.forward(x, key=key) for key, x in enumerate(inputs)]
        for key in (1, 2, 0):
            stage.backward(inputs[key], outputs[key], count=True, key=key or None)
        return [each.cpu() for each in (*outputs, stage.gradient())]

    card.capability = 8, 0
    run = with_table(streamable_run(tmp_path, stages=2), layers=(LAYERS - 1, 1))
    inputs = [tensors_of(load_dataset(run).training_batch(step, 0))[0] for step in range(3)]
    expected = calls()
    stream(LAYERS - 1)
    assert_same(calls(), expected)


def test_a_step_fetches_each_layer_twice_at_most(card, stream, tmp_path):
    card.require_simulation()
    from testkit.devices.tracer import tracing

    run = streamable_run(tmp_path)
    stream(LAYERS)
    with tracing(CARDS["3060"]) as tracer:
        learner = learner_of(run)
        learner.train_batch()
        counts = tracer.restart().counts
        learner.train_batch()
    fetched = 1e9 * counts["streamed_gb"] / residency.layer_bytes(run.model)
    assert fetched == pytest.approx(2 * (LAYERS - residency.SLOTS), rel=0.02)


@slow
def test_a_generated_token_fetches_only_its_experts(card, stream, tmp_path):
    def generated():
        session = CachedSession(learner_of(run).hosted.module.eval().network)
        session.feed(list(range(3, 40)))
        card.copied = 0
        return session.feed([5]).cpu()

    card.require_simulation()
    run = streamable_run(tmp_path, "qwen3_moe")
    expected = generated()
    stream(LAYERS)
    assert_same([generated()], [expected])
    assert 1 <= card.copied / (LAYERS * residency.layer_bytes(run.model) * 2 / 8) < 1.5


@slow
def test_a_card_below_the_weights_trains_and_answers_without_an_option(card, tmp_path, caplog):
    card.require_simulation()
    card.capability = 8, 0
    run = streamable_run(tmp_path, **WIDE)
    run = replace(run, training=replace(run.training, batch=2))
    device.find_device(SETTING)
    card.capacity = card.used + 2 * run.model.parameters * 3 // 4
    learner = learner_of(run)
    assert learner.train_batch().finite
    assert learner.evaluate(writes=True).sample
    assert (card.refused, learner.hosted.module.streamed_layers > 2) == (0, True)
    save_model(tmp_path / "tuned", run, learner.hosted.parameters(), describe(run, 1))
    del learner
    gc.collect()
    expected = logits_of(open_export(tmp_path / "tuned", "cpu").model)
    found = logits_of(open_export(tmp_path / "tuned", SETTING).model)
    assert found.dist(expected) < 0.05 * expected.norm()
    assert "layers from host memory" in caplog.text
