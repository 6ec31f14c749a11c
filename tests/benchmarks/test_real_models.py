"""The benchmark of known models trains what it says, and judges what it has found."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from benchmarks.real_models.__main__ import mean_length, verdict_on
from benchmarks.real_models.models import with_layers
from benchmarks.real_models.nodes import write_run
from murmura.node.stored.run_file.reading import read_run_file
from testkit.swarm.huggingface.folders import make_folder, transformers, write_letters

GOOD = {
    "loss_difference": 1e-6,
    "parameter_difference": 1e-6,
    "throughput_ratio_to_one_process": 0.9,
}


def test_fewer_layers_are_a_model_of_their_own(tmp_path: Path) -> None:
    source = make_folder(tmp_path / "model")
    assert with_layers(source, 0, tmp_path / "all") == with_layers(source, 3, tmp_path / "all")
    cut = with_layers(source, 2, tmp_path / "cut")
    found, told = transformers.AutoModelForCausalLM.from_pretrained(cut, output_loading_info=True)
    assert len(found.model.layers) == 2
    assert not told["missing_keys"]


def test_the_run_has_the_values_of_the_benchmark(tmp_path: Path) -> None:
    model, letters = make_folder(tmp_path / "model"), write_letters(tmp_path / "letters")
    values = {"steps": 7, "context": 16, "local_steps": 3, "peers_to_start": 2}
    run = read_run_file(write_run(tmp_path / "run.toml", str(letters), model, values, rank=4))
    assert (run.training.steps, run.table.peers_to_start) == (7, 2)
    assert 15 < mean_length(run) < 16


@pytest.mark.parametrize(
    ("change", "any_speed", "broken"),
    [
        ({}, False, 0),
        ({"loss_difference": 0.1}, False, 1),
        ({"parameter_difference": math.nan}, True, 1),
        ({"throughput_ratio_to_one_process": 0.5}, False, 1),
        ({"throughput_ratio_to_one_process": 0.5}, True, 0),
    ],
)
def test_each_bound_is_looked_at(change: dict[str, float], any_speed: bool, broken: int) -> None:
    assert len(verdict_on(GOOD | change, any_speed=any_speed).failures) == broken
