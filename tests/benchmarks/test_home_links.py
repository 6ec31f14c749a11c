"""The medians and bounds of the benchmarks for pipelines on home links."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from benchmarks.pipeline import __main__ as pipeline
from benchmarks.pipeline import distant
from benchmarks.pipeline.runs import repeated
from benchmarks.reach.__main__ import broken_bounds


def test_a_median_hides_a_slow_run_but_not_a_lost_microbatch() -> None:
    runs = [
        {"seconds_standing_max": seconds, "microbatches_missing": missing}
        for seconds, missing in [(14.0, 0), (5.0, 1), (6.0, 0)]
    ]
    result = repeated(iter(runs).__next__, 3)
    assert result == {"seconds_standing_max": 6.0, "microbatches_missing": 1, "runs": runs}
    assert broken_bounds(result) == ["microbatches_missing"]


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
