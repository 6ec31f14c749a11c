"""The weeks of routed runs that failed once."""

import pytest

from benchmarks.week.routed.week import play

REGRESSIONS = {
    "an expert finishes on a full disk": 1,
    "capitals are corrected": 2,
    "a node waits for disk space": 3,
    "an exclusion is lifted": 4,
    "an allowlist is made while an author is away": 5,
    "a paused author withdraws": 6,
    "a withdrawal must prevail": 31,
    "a node stops right after its last step": 71,
}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return tmp_path_factory.mktemp("model")


@pytest.mark.slow
@pytest.mark.parametrize("seed", REGRESSIONS.values(), ids=REGRESSIONS)
def test_all_members_end_with_the_experts_that_their_authors_want(files, seed):
    assert not play(seed, files).failures
