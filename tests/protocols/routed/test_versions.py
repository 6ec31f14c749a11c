"""Which of an author's cards prevails after its disk was restored from a backup."""

import pytest

from murmura.protocols.routed.versions import automatic_version, decided_version

THEN, DAY = 1_800_000_000, 86_400
MILLISECONDS = THEN * 1000
"""A version from release 0.2.0."""
BACKUPS = (0, MILLISECONDS, automatic_version(0, THEN), decided_version(0, THEN))


@pytest.mark.parametrize("backup", BACKUPS)
def test_only_a_decision_outranks_a_forgotten_decision(backup):
    withdrawal = decided_version(backup, THEN + 1)
    assert backup < automatic_version(backup, THEN + 3650 * DAY) < withdrawal
    assert withdrawal < decided_version(backup, THEN + 2) < 2**63


@pytest.mark.parametrize("backup", BACKUPS[:2])
def test_training_does_not_outrank_a_withdrawal_of_the_earlier_release(backup):
    assert automatic_version(backup, THEN + DAY) < MILLISECONDS + 1000


@pytest.mark.parametrize("backup", BACKUPS[2:])
def test_a_later_expert_outranks_a_forgotten_one(backup):
    assert automatic_version(backup, THEN + 2 * DAY) > automatic_version(backup, THEN + DAY)


@pytest.mark.parametrize("last", BACKUPS)
def test_versions_rise_although_the_clock_was_set_back(last):
    assert last < automatic_version(last, 0.0) < decided_version(last, 0.0)
