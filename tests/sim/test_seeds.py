"""Seeds through the simulator: every one that ever failed, then a fixed range of others."""

from __future__ import annotations

import pytest

from tests.sim.engine.runner import outcome_of, regressions, replay_command
from tests.sim.engine.subject import MODES, subject_of

SEEDS = {"pipeline": 110, "moe": 20}
"""The pipeline's are the oldest and find the rarest things; those of moe take longest."""
SEEDS_OF_OTHERS = 60
QUICK_SEEDS = 1
"""Seeds per mode in `make test`."""

pytestmark = pytest.mark.sim


def assert_no_violation(mode: str, seed: int) -> None:
    outcome = outcome_of(subject_of(mode), seed)
    assert outcome.failure is None, f"{outcome.promise}; replay: {replay_command(mode, seed)}"


@pytest.mark.parametrize(
    ("mode", "seed"),
    [
        pytest.param(
            mode, seed, marks=() if index < QUICK_SEEDS else (pytest.mark.slow, pytest.mark.guard)
        )
        for mode in MODES
        for index, seed in enumerate(sorted(set(regressions(subject_of(mode)))))
    ],
)
def test_no_seed_fails_again_that_failed_once(mode: str, seed: int) -> None:
    assert_no_violation(mode, seed)


@pytest.mark.parametrize(
    ("mode", "seed"),
    [
        pytest.param(mode, seed, marks=() if seed < QUICK_SEEDS else pytest.mark.slow)
        for mode in MODES
        for seed in range(SEEDS.get(mode, SEEDS_OF_OTHERS))
    ],
)
def test_the_first_seeds_keep_every_promise(mode: str, seed: int) -> None:
    assert_no_violation(mode, seed)
