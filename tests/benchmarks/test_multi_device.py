"""The verdict of `benchmarks.multi_device`. `tests/benchmarks/test_ranks.py` runs its parts."""

import json
import math

import pytest
import torch
from click.testing import CliRunner

from benchmarks.multi_device import __main__ as benchmark
from benchmarks.multi_device.__main__ import AT_LEAST, AT_MOST
from benchmarks.multi_device.results import Together


@pytest.mark.parametrize("key", [*AT_MOST, *AT_LEAST])
def test_each_bound_can_fail(key, monkeypatch):
    def broken_bounds(result):
        monkeypatch.setattr(benchmark, "measure", lambda *_: result)
        done = CliRunner().invoke(benchmark.main, "--data unused")
        missed = json.loads(done.stdout)["missed_goals"]
        assert done.exit_code == bool(missed)
        return missed

    for name in ("copy_rows", "model_folder"):
        monkeypatch.setattr(benchmark, name, lambda *_: None)
    good = AT_MOST | AT_LEAST
    assert broken_bounds(good) == []
    for value in (math.nan, good[key] + (0.01 if key in AT_MOST else -0.01)):
        (line,) = broken_bounds(good | {key: value})
        assert line.startswith(key)


def test_an_export_differs_by_one_bit_or_one_nan():
    one = torch.ones(2)
    others = one.clone(), torch.nextafter(one, 2 * one), torch.tensor([1.0, math.nan])
    models = [{"a": one, "b": b} for b in (one, *others)]
    assert Together.of(models, 100, 104) == Together(2, 1.04)
