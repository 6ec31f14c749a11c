"""The comparison of outer methods, with a formula in the place of training."""

import math
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from benchmarks.methods import comparison
from benchmarks.methods.comparison import METHODS, QUICK, THOROUGH, Comparison, time_to_reach
from benchmarks.methods.journal import Journal
from benchmarks.methods.plot import plot
from benchmarks.methods.trial import Outcome
from testkit.attacks.small_run import small_run


def outcome_at(length):
    return Outcome(2 - math.log2(length), 100 * length, 1, 1, 1)


@pytest.mark.parametrize(("loss", "seconds"), [(3, 50), (1.5, 141.4), (4.5, 17.7), (0.5, math.inf)])
def test_the_time_is_interpolated_between_complete_runs(loss, seconds):
    assert time_to_reach(loss, outcome_at) == pytest.approx(seconds, abs=0.1)


@pytest.mark.parametrize("effort", [QUICK, THOROUGH])
def test_every_method_is_tuned_alike_and_the_default_gets_its_best_round_length(
    tmp_path, monkeypatch, effort
):
    tried = {method: set() for method in METHODS}

    def train(run, method, upload, tuning):
        tried[method].add((upload, tuning.round_length, run.seed))
        length = run.training.steps / 160
        sent = length * (8e6 if method == "diloco" else 1e6) / tuning.round_length
        seconds = max(10 * length, sent / upload if upload else 0.0)
        return Outcome(3 - math.log2(length), seconds, 10, int(sent), int(sent))

    monkeypatch.setattr(comparison, "train", train)
    with ThreadPoolExecutor(1) as pool:
        report, holds = Comparison(pool, small_run(tmp_path), effort).figures()
    tuned = [{item for item in runs if item[2] == effort.tuning_seed} for runs in tried.values()]
    assert all(runs == tuned[0] for runs in tuned)
    longest = max(effort.round_lengths)
    assert report["links"]["slow"]["diloco"]["tuning"]["round_length"] == longest
    assert report["slow_link_speedup"] == 8 / longest
    assert report["sparse_bytes_ratio"] == 8
    assert all(holds.values())
    plot(report, tmp_path / "plots" / "methods.svg")
    assert "<svg" in (tmp_path / "plots" / "methods.svg").read_text()


def test_a_resumed_comparison_repeats_only_the_missing_trials(tmp_path, monkeypatch):
    trials, path = [], tmp_path / "trials.jsonl"

    def train(run, method, upload, tuning):
        trials.append(method)
        return outcome_at(run.training.steps / 160)

    def figures(run):
        trials.clear()
        with ThreadPoolExecutor(1) as pool:
            return Comparison(pool, run, QUICK, Journal(path)).figures()

    monkeypatch.setattr(comparison, "train", train)
    run = small_run(tmp_path)
    first, count = figures(run), len(trials)
    path.write_text(path.read_text()[:-5])
    assert (figures(run), len(trials)) == (first, 1)
    assert (figures(run), len(trials)) == (first, 0)
    figures(replace(run, data=replace(run.data, sha256="0" * 64)))
    assert len(trials) == count
