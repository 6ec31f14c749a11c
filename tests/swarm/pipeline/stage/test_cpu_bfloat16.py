"""Stages on a CPU with bfloat16 instructions."""

import pytest
import torch

from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.runtime.hosting import cpu_bfloat16, speedups
from murmura.swarm.training.learner.batch import tensors_of
from testkit.swarm.data.corpus.runs import faq, new, pairs, write_rows
from testkit.swarm.huggingface.folders import make_folder
from testkit.swarm.staged_steps import step_of, tuned_stages, with_table

MIXTURE = {"kind": "granitemoe", "num_local_experts": 2, "num_experts_per_tok": 2}
SETUPS = {
    "adapters": {"rank": 2},
    "8-bit base": {"rank": 2, "base_bits": 8, "config": {"hidden_size": 64}},
    "all weights": {"all_weights": True},
}


@pytest.fixture(autouse=True)
def suitable_cpu(monkeypatch):
    monkeypatch.setattr(cpu_bfloat16, "cpu_has_bfloat16", lambda: True)
    monkeypatch.setattr(speedups, "_BFLOAT16_WIDTH_MIN", 1)


def run_on(folder, rows=faq, config=None, **options):
    model = make_folder(folder / "model", max_position_embeddings=128, **config or {})
    run = new(write_rows(folder / "rows.jsonl", rows(30)), model, stages=2, batch=2, **options)
    return with_table(run, activations="exact")


def gradient_error(run):
    _, found = step_of(tuned_stages(run, cpu_bfloat16=True))
    _, exact = step_of(tuned_stages(run))
    return float(found.dist(exact) / exact.norm())


@pytest.mark.parametrize("setup", SETUPS)
def test_only_the_rounding_changes(tmp_path, setup):
    assert 1e-4 < gradient_error(run_on(tmp_path, teach="skill", **SETUPS[setup])) < 0.05


def test_packed_rows_change_only_by_rounding(tmp_path):
    run = with_table(run_on(tmp_path, teach="skill", rank=2), packed=True, microbatches=1)
    assert 1e-4 < gradient_error(run) < 0.05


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


def test_a_mixture_keeps_float32(tmp_path):
    assert gradient_error(run_on(tmp_path, config=MIXTURE, teach="skill", rank=2)) < 1e-5


@pytest.mark.parametrize(
    "change",
    [(cpu_bfloat16, "cpu_has_bfloat16", lambda: False), (speedups, "_BFLOAT16_WIDTH_MIN", 512)],
    ids=["other CPU", "narrow model"],
)
def test_float32_stays_where_it_is_faster(tmp_path, monkeypatch, change):
    monkeypatch.setattr(*change)
    assert gradient_error(run_on(tmp_path, teach="skill", rank=2)) < 1e-5
