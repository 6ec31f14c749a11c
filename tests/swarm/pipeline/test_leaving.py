"""What a member says when its handover does not succeed."""

from types import SimpleNamespace

import pytest

from murmura.swarm.pipeline.info import waits_for
from murmura.swarm.pipeline.leaving import _copied


@pytest.mark.parametrize("is_recut", [False, True])
def test_a_missed_handover_is_a_warning_except_in_a_recut(caplog, is_recut):
    ledger = SimpleNamespace(held=is_recut, tally=SimpleNamespace(step=8))
    core = SimpleNamespace(handover=None, holdings=SimpleNamespace(staying=["other"]))
    assert not _copied(
        SimpleNamespace(ledger=ledger), SimpleNamespace(core=core, remaining=[]), 0
    ).holders
    assert ("murmura leave" in caplog.text) != is_recut


def test_a_handover_that_cannot_write_its_copy_says_why():
    section = {
        "member": True,
        "stage": 0,
        "members_by_stage": [1, 1],
        "copies": {"handover": None},
        "problems": ["the disk is full"],
    }
    assert waits_for(section) == "handing over stage 0; the disk is full"
