"""On which members a leaving node relies, and how long it waits for them."""

from murmura.protocols.ids import PeerID
from murmura.protocols.run.leaving import CATCH_UP_S, STALLED_S, Patience, model_holders
from murmura.protocols.run.public import PublicStatus
from testkit.moe.keepers import SPEC_OF_RUN

PEER = PeerID(b"peer")


def member(step, *, in_run=True):
    return {PEER: PublicStatus(state="serving", in_run=in_run, step=step)}


def test_a_helper_that_repeats_a_step_holds_no_model():
    assert not model_holders(SPEC_OF_RUN, 40, member(40, in_run=False), allows_lag=True)


def test_a_member_may_lag_slightly_except_at_the_end():
    steps = SPEC_OF_RUN.training.steps
    assert model_holders(SPEC_OF_RUN, 40, member(39), allows_lag=True)
    assert not model_holders(SPEC_OF_RUN, 40, member(20), allows_lag=True)
    assert not model_holders(SPEC_OF_RUN, steps, member(steps - 1), allows_lag=True)


def test_a_download_is_awaited_for_longer_than_a_slow_trainer():
    late_s = CATCH_UP_S + STALLED_S
    assert not Patience(0.0).has_run_out(STALLED_S, member(1), 0)
    assert Patience(0.0).has_run_out(late_s, member(1), 0)
    assert not Patience(0.0).has_run_out(late_s, member(1), 1)
