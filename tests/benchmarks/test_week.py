"""A few of the weeks that `python -m benchmarks.week` plays, and those that failed once."""

import pytest

from benchmarks.week.runs import KINDS
from benchmarks.week.week import play_collective

QUICK = (1, 3)
REGRESSIONS = (11, 52, 1087)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return tmp_path_factory.mktemp("texts")


@pytest.mark.parametrize(
    "seed", [*QUICK, *(pytest.param(seed, marks=pytest.mark.slow) for seed in REGRESSIONS)]
)
def test_no_work_is_lost_silently_and_all_end_with_one_model(files, seed):
    findings = play_collective(KINDS[seed % len(KINDS)], seed, files, mishaps=0)
    assert not findings.failures
    assert findings.counts["adoptions"]
