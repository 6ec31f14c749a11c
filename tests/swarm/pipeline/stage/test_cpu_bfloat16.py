"""Stages on a CPU with bfloat16 instructions."""

import pytest
import torch

from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.runtime.hosting import cpu_bfloat16
from murmura.swarm.training.learner.batch import tensors_of
from testkit.swarm.data.corpus.runs import faq, new, pairs, write_rows
from testkit.swarm.huggingface.folders import make_folder
from testkit.swarm.staged_steps import step_of, tuned_stages, with_table


@pytest.fixture(autouse=True)
def suitable_cpu(monkeypatch):
    monkeypatch.setattr(cpu_bfloat16, "cpu_has_bfloat16", lambda: True)
    monkeypatch.setattr(cpu_bfloat16, "BFLOAT16_WIDTH_MIN", 1)


def run_on(folder, rows=faq, **options):
    model = make_folder(folder / "model", max_position_embeddings=128)
    run = new(write_rows(folder / "rows.jsonl", rows(30)), model, stages=2, batch=2, **options)
    return with_table(run, activations="exact")


def gradient_error(run):
    _, found = step_of(tuned_stages(run, cpu_bfloat16=True))
    _, exact = step_of(tuned_stages(run))
    return float(found.dist(exact) / exact.norm())


@pytest.mark.parametrize("options", [{"rank": 2}, {"all_weights": True}], ids=["adapters", "all"])
def test_only_the_rounding_changes(tmp_path, options):
    assert 1e-4 < gradient_error(run_on(tmp_path, teach="skill", **options)) < 0.05


def test_a_repeated_call_gives_the_result_of_a_cached_one(tmp_path):
    run = run_on(tmp_path, teach="skill", rank=2)
    first, _ = tuned_stages(run, cpu_bfloat16=True)
    tokens, _ = tensors_of(load_dataset(run).training_batch(0, 0))
    exact = tuned_stages(run)[0].forward(tokens)
    cached, repeated = first.forward(tokens, key=0), first.forward(tokens)
    assert cached.dtype == torch.float32
    assert cached.dist(repeated) < 0.5 * cached.dist(exact)


def test_a_loss_that_compares_two_models_keeps_float32(tmp_path):
    assert gradient_error(run_on(tmp_path, pairs, rank=2)) < 1e-5


@pytest.mark.parametrize(
    ("name", "value"), [("cpu_has_bfloat16", lambda: False), ("BFLOAT16_WIDTH_MIN", 512)]
)
def test_other_cpus_and_narrow_models_keep_float32(tmp_path, monkeypatch, name, value):
    monkeypatch.setattr(cpu_bfloat16, name, value)
    assert gradient_error(run_on(tmp_path, teach="skill", rank=2)) < 1e-5
