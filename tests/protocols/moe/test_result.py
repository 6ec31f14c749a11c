"""The final model, the reports of lost steps, and the deposits of a leaving node."""

from dataclasses import replace

import pytest

from murmura.protocols.moe.evidence import Memory
from murmura.protocols.moe.result.agreement import STALLED_S, Agreement
from murmura.protocols.moe.result.deposit import judge_deposit
from murmura.protocols.moe.result.messages import ResultReport, Setback
from murmura.protocols.moe.result.setbacks import SeenVersions, Setbacks, flaw_of, warnings_of
from tests.protocols.moe.samples import ME, NEXT, OTHER, SECOND, STALE, offer

TURN_S = 30.0
OURS, THEIRS = (bytes([n]) * 32 for n in (1, 2))
TRAINING = ResultReport(step=3)
DONE = ResultReport(step=9, is_done=True)


def holding(name):
    return replace(DONE, final=name)


def decisions(own, *others, me=ME, times_s=(0.0, 1e4), can_seal=True):
    agreement = Agreement(me, steps=9, turn_s=TURN_S)
    members = dict(zip(sorted({ME, NEXT, OTHER} - {me}), others, strict=False))
    return [agreement.decide(now_s, own, members, can_seal=can_seal) for now_s in times_s]


def test_finished_trainers_seal_in_turn_once_every_expert_has_a_host():
    assert decisions(DONE, DONE, DONE)[0] == "seal"
    assert decisions(DONE, DONE, DONE, me=NEXT, times_s=(0, 1, TURN_S)) == [None, None, "seal"]
    assert decisions(DONE, DONE, can_seal=False) == [None, None]


def test_a_stalled_trainer_delays_the_end_for_a_limited_time():
    assert decisions(DONE, TRAINING, times_s=(0, 1, STALLED_S)) == [None, None, "seal"]


def test_members_that_finish_late_take_the_model_instead_of_sealing_a_second():
    assert decisions(DONE, holding(THEIRS), DONE) == [THEIRS, THEIRS]


def test_a_member_with_a_faulty_trunk_does_not_decide_the_model():
    agreement = Agreement(ME, steps=9, turn_s=TURN_S)
    members = {NEXT: holding(THEIRS), OTHER: DONE}
    assert agreement.decide(0, DONE, members, can_seal=True, refused={NEXT}) == "seal"


def test_a_node_that_only_hosts_takes_the_model_of_its_trainer():
    assert decisions(ResultReport(), holding(THEIRS), ResultReport())[0] == THEIRS


def test_one_false_member_neither_ends_a_run_nor_replaces_its_model():
    assert decisions(TRAINING, holding(THEIRS), TRAINING) == [None, None]
    assert decisions(ResultReport(), holding(THEIRS), TRAINING) == [None, None]
    assert decisions(holding(OURS), holding(THEIRS)) == [None, None]


@pytest.mark.parametrize("own", [TRAINING, holding(OURS)])
def test_a_returning_member_follows_the_majority(own):
    assert decisions(own, holding(THEIRS), holding(THEIRS))[0] == THEIRS


ADOPTED = Setback(uid="ffn0.1", epoch=SECOND, holder=NEXT, resumed=5, reached=None)


def test_a_trainer_supplies_the_lost_steps_and_only_the_former_host_undoes_them():
    assert "may have lost" in warnings_of([ADOPTED])[0]
    seen = SeenVersions()
    seen.note(ADOPTED.uid, SECOND, 12)
    seen.note(ADOPTED.uid, STALE, 40)
    setbacks = Setbacks(seen)
    setbacks.merge(OTHER, [ADOPTED, replace(ADOPTED, resumed=12)])
    assert warnings_of(setbacks.entries) == (
        "1 expert (ffn0.1) continued from an older backup, and lost up to 7 steps of training",
    )
    setbacks.merge(NEXT, [replace(ADOPTED, resumed=12)])
    assert warnings_of(setbacks.entries) == ()


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("left_at", [5, 8])
def test_the_last_version_of_a_host_that_left_decides_whether_steps_were_lost(order, left_at):
    setbacks = Setbacks(SeenVersions())
    setbacks.merge(OTHER, [replace(ADOPTED, resumed=None, reached=left_at), ADOPTED][::order])
    assert [entry.steps_lost for entry in setbacks.entries] == [left_at - 5]


def test_a_loss_of_known_size_does_not_hide_one_of_unknown_size():
    known = replace(ADOPTED, uid="ffn0.2", reached=8)
    assert warnings_of([known])[0].endswith("lost up to 3 steps of training")
    assert warnings_of([known, ADOPTED])[0].endswith("some may have lost later steps too")


def test_only_a_loss_after_the_last_step_makes_a_lesser_model():
    assert not flaw_of([replace(ADOPTED, is_reset=True)])
    assert "ffn0.1" in flaw_of([replace(ADOPTED, is_late=True)])


@pytest.mark.parametrize(
    ("sender", "generation", "here", "verdict"),
    [
        (OTHER, SECOND, None, "fetch"),
        (NEXT, SECOND, (SECOND, 4), "fetch"),
        (NEXT, SECOND, (SECOND, 5), "kept"),
        (NEXT, SECOND, (SECOND - 1, 5), "fetch"),
        (NEXT, SECOND, (SECOND - 1, 6), "kept"),
        (OTHER, STALE, None, "fetch"),
        (NEXT, STALE, None, "refuse"),
        (OTHER, STALE, (SECOND, 4), "refuse"),
    ],
)
def test_a_deposit_of_an_unseen_host_replaces_nothing(sender, generation, here, verdict):
    memory = Memory(hosts={SECOND: NEXT}, missing_since_s=0.0)
    deposit = offer(5, host=NEXT, generation=generation)
    assert judge_deposit(sender, deposit, here, memory, is_hosted=False) == verdict


@pytest.mark.parametrize(
    ("sender", "version", "has_result", "verdict"),
    [
        (NEXT, 4, False, "refuse"),
        (NEXT, 5, False, "kept"),
        (NEXT, 4, True, "kept"),
        (OTHER, 4, False, "kept"),
    ],
)
def test_a_successor_that_is_behind_does_not_claim_to_have_a_superseded_hosts_state(
    sender, version, has_result, verdict
):
    memory = Memory(hosts={SECOND: NEXT, STALE: ME})
    deposit = offer(5, host=NEXT, generation=SECOND)
    here = STALE, version
    found = judge_deposit(sender, deposit, here, memory, is_hosted=True, has_result=has_result)
    assert found == verdict
