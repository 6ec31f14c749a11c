"""More real peers than one group holds. tests/sim/collective/test_reserve.py has the faults."""

import pytest

from testkit.attacks.small_run import small_run
from testkit.virtual.churn import under_churn

pytestmark = pytest.mark.trio


@pytest.mark.slow
def test_all_peers_end_with_one_model_while_seats_change_hands(tmp_path):
    found = under_churn(small_run(tmp_path, steps=80, group_max=3), peers=9, kills=2)
    assert found["final_models"] == 1
    assert found["peers_that_trained"] == 3 + 2
    assert found["loss"] < 1.5
