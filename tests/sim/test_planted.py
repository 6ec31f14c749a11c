"""Every planted fault is caught, and within far fewer seeds than `python -m tests.sim.planted` allows."""

from __future__ import annotations

import pytest

from tests.sim.engine.planted import catch
from tests.sim.engine.subject import MODES, Planted, subject_of, suite_of

SEEDS_MAX = 100
pytestmark = pytest.mark.sim


@pytest.mark.parametrize("mode", MODES)
def test_every_checker_has_a_fault_to_catch(mode: str) -> None:
    assert {planted.checker for planted in suite_of(mode)} == set(subject_of(mode).checkers)


@pytest.mark.parametrize("mode", MODES)
def test_no_two_faults_share_a_name(mode: str) -> None:
    names = [planted.name for planted in suite_of(mode)]
    assert len(set(names)) == len(names)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "planted"),
    [(mode, planted) for mode in MODES for planted in suite_of(mode)],
    ids=lambda value: getattr(value, "name", None),
)
def test_planted_faults_are_caught(mode: str, planted: Planted) -> None:
    found = catch(mode, planted, SEEDS_MAX, first_seed=planted.first_seed)
    assert found.seeds_needed is not None, found.error
