"""Bounds on the launches, waits and memory of small models. `benchmarks.gpu_cost` has large ones."""

import pytest
import torch

from murmura.swarm.inputs.huggingface import narrow_products
from murmura.swarm.pipeline.stage.model import open_stage
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.training.learner.batch import tensors_of
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.devices.costs import CARDS
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder
from testkit.swarm.staged_steps import with_table
from tests.devices.card import NAME

LAYERS = 4


@pytest.fixture
def tracing(card, monkeypatch):
    card.require_simulation()
    from testkit.devices.tracer import tracing

    monkeypatch.setattr("murmura.swarm.pipeline.stage.model.find_device", lambda wanted: NAME)
    monkeypatch.setattr(narrow_products, "_SCALED_WORK_MIN", 0)
    return tracing


def small_run(folder, kind="qwen3", batch=4, stages=0, **config):
    model = make_folder(folder / "model", kind=kind, num_hidden_layers=LAYERS, **config)
    rows = [row | {"question": row["question"][::-1]} for row in faq(64)]  # they share no prefix
    data = write_rows(folder / "rows.jsonl", rows)
    return new(data, model, rank=2, base_bits=16, teach="skill", batch=batch, stages=stages)


def learner_of(run):
    task = open_task(run)
    speedups = Speedups(fused=True, float16=True)
    return Learner(run, task, task.batches(0, salt=b""), seed=0, device=NAME, speedups=speedups)


def test_a_step_of_adapters(tracing, tmp_path):
    run = small_run(tmp_path)
    with tracing(CARDS["4090"]) as tracer:
        learner = learner_of(run)
        counts = tracer.restart().counts
        assert learner.train_batch().finite
    assert counts["launches"] <= 220 * LAYERS
    assert counts["waits"] == 3
    assert counts["frozen_calls"] == 1  # the embedding


def test_a_t4_validates_on_its_tensor_cores_but_compares_models_exactly(tracing, tmp_path):
    run = small_run(tmp_path, intermediate_size=512)
    with tracing(CARDS["T4"]) as tracer:
        learner = learner_of(run)
        validation = tracer.restart().counts
        learner.evaluate()
        comparison = tracer.restart().counts
        learner.sample_scores(learner.flat, [learner.batches(0)])
    assert validation["float32_tflop"] < 0.25 * validation["tflop"]
    assert comparison["float32_tflop"] == comparison["tflop"] > 0


@pytest.mark.parametrize("experts", [8, 128])
def test_a_stage_costs_no_launch_or_wait_for_each_expert(tracing, tmp_path, experts):
    sizes = {"num_experts": experts, "moe_intermediate_size": 16, "num_experts_per_tok": 4}
    run = small_run(tmp_path, "qwen3_moe", stages=2, **sizes)
    run = with_table(run, packed=True, microbatches=1, layers=(2, 2))
    x, _ = tensors_of(load_dataset(run).training_batch(0, 0))
    with tracing(CARDS["4090"]) as tracer:
        stage = open_stage(run, 0, "cuda")
        counts = tracer.restart().counts
        stage.backward(x, torch.ones_like(stage.forward(x, key=0)), count=True, key=0)
    assert counts["launches"] <= 2 * 350
    assert counts["waits"] <= 2 + 10


def test_microbatches_grow_until_they_fill_the_card(card, tracing, tmp_path):
    run = small_run(tmp_path, batch=48)
    with tracing(CARDS["4090"]) as tracer:
        card.capacity = card.used + (room := 12 << 20)
        learner = learner_of(run)
        shares = []
        for _ in range(3):
            assert learner.train_batch().finite
            shares.append(1 - (card.capacity - tracer.peak_bytes) / room)
    assert shares[0] < shares[-1]
    assert 0.7 < shares[-1] < 0.9
