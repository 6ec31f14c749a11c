"""The medians and bounds of the benchmarks for pipelines on home links."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from benchmarks.bounds import figure_names
from benchmarks.pipeline import __main__ as pipeline
from benchmarks.pipeline import distant
from benchmarks.pipeline.runs import repeated
from benchmarks.reach.__main__ import verdict_on


def test_a_median_hides_a_slow_run_but_not_a_lost_microbatch() -> None:
    runs = [
        {"seconds_standing_max": seconds, "microbatches_missing": missing}
        for seconds, missing in [(14.0, 0), (5.0, 1), (6.0, 0)]
    ]
    result = repeated(iter(runs).__next__, 3)
    assert result == {"seconds_standing_max": 6.0, "microbatches_missing": 1, "runs": runs}
    assert figure_names(verdict_on(result).failures) == ["microbatches_missing"]


@pytest.mark.parametrize(
    ("result", "broken"),
    [
        ({"pairs": {"cone/symmetric": {"direct_pairs_share": 0.67}}}, []),
        ({"pairs": {"cone/cone": {"direct_pairs_share": 0.67}}}, ["direct_pairs_share"]),
        ({"upload_limit_mbit_s": 80, "upload_mbit_s": [70, 80]}, []),
        ({"upload_limit_mbit_s": 80, "upload_mbit_s": [70, 81]}, ["upload_limit_mbit_s"]),
    ],
)
def test_cone_routers_connect_directly_and_relays_keep_their_limit(result, broken) -> None:
    assert figure_names(verdict_on(result).failures) == broken


@pytest.mark.parametrize(("median", "code"), [(0.69, 1), (0.7, 0)])
def test_the_median_speed_at_100_ms_decides_the_exit_code(
    monkeypatch: pytest.MonkeyPatch, median: float, code: int
) -> None:
    rates = iter([1.0, 0.5, 1.0, 0.9, 1.0, median])
    monkeypatch.setattr(distant, "_rate", lambda *_: next(rates))
    monkeypatch.setattr(pipeline, "_run_file", lambda folder, *_: folder)
    done = CliRunner().invoke(pipeline.main, "--part distant --round-trip-ms 100 --runs 3")
    assert done.exit_code == code
    assert json.loads(done.stdout)["share_of_near"] == {"0": 1.0, "100": median}


@pytest.mark.parametrize(
    ("options", "ratio", "code"), [("", 0.806, 0), ("", 0.6, 1), ("--pairs 1", 0.806, 1)]
)
def test_the_narrowest_pipeline_misses_its_goal_and_fails_on_a_regression(
    monkeypatch: pytest.MonkeyPatch, options: str, ratio: float, code: int
) -> None:
    found = {"ratio_to_one_process": ratio, "overhead_ratio_to_hivemind": None}
    monkeypatch.setattr(pipeline, "_compared", lambda *_: found)
    done = CliRunner().invoke(pipeline.main, f"--width 128 {options}")
    report = json.loads(done.stdout)
    assert figure_names(report["missed_goals"]) == ["128.ratio_to_one_process"]
    assert done.exit_code == len(report["broken"]) == code
