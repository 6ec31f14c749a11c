"""Single decisions of audits. `tests/sim/audits` plays whole runs."""

import random
from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.protocols.core import Received, Send
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.pipeline.audits.core import Audits
from murmura.protocols.pipeline.audits.disputes import AuditState, Suspension, has_faulty_work
from murmura.protocols.pipeline.audits.events import Examined, Observed, Situation, StepChosen
from murmura.protocols.pipeline.audits.messages import (
    Finding,
    FindingsReport,
    Job,
    StageAudit,
    Subject,
)
from murmura.protocols.pipeline.copies import events as copies
from murmura.protocols.pipeline.copies.core import Copies
from murmura.protocols.pipeline.messages import Reduce, encode_message
from murmura.protocols.pipeline.view import Beginning
from murmura.protocols.schema import decode, encode
from murmura.protocols.wire.formats import plain
from testkit.protocols.pipeline.copies import LEADER, ME, OTHER, RECORD, copy_of
from testkit.protocols.pipeline.swarm import SETTINGS, peer_ids

THREE = replace(SETTINGS, stages=3, steps=1000, microbatches=64)
SITUATION = Situation(record=RECORD, leader=LEADER, unix_s=0.0)
SUBJECT = Subject(0, 6, 1, ME)


def member(stored=None, banned=()):
    stored = stored or AuditState(stages=(StageAudit(4),) * 3)
    is_banned = banned.__contains__
    return Audits(ME, THREE, SITUATION, stored, excludes=is_banned, is_expelled=is_banned)


def say(core, peer, outcome, audited_step=4, subject=SUBJECT):
    report = FindingsReport(term=0, findings=(Finding(subject, outcome, audited_step),))
    core.handle(Received(0.0, peer, report))


@pytest.mark.parametrize(
    ("second", "outcome", "suspends"),
    [
        (OTHER, "failed", True),
        (OTHER, "confirmed", True),
        (OTHER, "contradicted", False),
        (OTHER, "passed", False),
        (LEADER, "confirmed", False),
        (peer_ids(1)[0], "failed", False),
    ],
)
def test_a_suspension_needs_proof_from_two_members(second, outcome, suspends):
    core = member()
    say(core, LEADER, "failed")
    say(core, second, outcome)
    assert core.halts
    assert core.is_suspended(ME) == suspends


def test_a_verdict_counts_after_the_last_step_has_overtaken_its_audit():
    core = member()
    subject = Subject(0, 6, 2, OTHER)
    core.handle(Received(0.0, LEADER, FindingsReport(term=0, jobs=(Job(subject, ME),))))
    core.handle(StepChosen(1.0, replace(RECORD, step=THREE.steps), RECORD.view))
    core.handle(Received(2.0, LEADER, FindingsReport(term=0)))
    core.handle(Examined(3.0, subject, "failed"))
    assert [each.finding.subject for each in core.accusations] == [subject]


def test_an_extension_returns_no_further_than_the_audited_final_model():
    core = member(AuditState(stages=(StageAudit(THREE.steps - 1),) * 3))
    core.handle(Observed(0.0, replace(SITUATION, record=replace(RECORD, step=THREE.steps))))
    assert core.state.stages[0].step == THREE.steps - 1
    core.handle(Received(1.0, LEADER, FindingsReport(term=0, settled=True)))
    assert core.state.stages[0].step == THREE.steps


def test_accusers_cannot_take_the_run_behind_its_audited_step():
    core = member()
    for peer in LEADER, OTHER:
        say(core, peer, "failed", audited_step=0)
    assert core.step_max == 4


def test_members_return_to_the_step_that_the_leader_names():
    core = member(AuditState())
    say(core, OTHER, "failed", audited_step=0)
    say(core, LEADER, "confirmed")
    say(core, OTHER, "confirmed", audited_step=6)
    say(core, LEADER, "confirmed")
    assert core.step_max == 4


def test_a_host_cannot_dismiss_its_own_case():
    core = member()
    subject = Subject(0, 6, 2, OTHER)
    say(core, LEADER, "failed", subject=subject)
    say(core, OTHER, "dismissed", subject=subject)
    assert core.halts


@pytest.mark.parametrize(("banned", "step_max"), [(ME, 4), (LEADER, None)])
def test_the_owner_decides_by_banning_either_side(banned, step_max):
    before = member()
    say(before, LEADER, "failed")
    core = member(decode(AuditState, encode(before.state)), [banned])
    core.handle(Observed(0.0, SITUATION))
    assert (core.accusations, core.step_max) == ([], step_max)


@pytest.mark.parametrize(("step", "is_undone"), [(5, False), (4, True)])
def test_another_rollback_undoes_a_fault_only_if_it_goes_far_enough(step, is_undone):
    core = member()
    for peer in LEADER, OTHER:
        say(core, peer, "failed")
    record = replace(RECORD, epoch=1, step=step, began=(Beginning(1, step),))
    core.handle(Observed(1.0, replace(SITUATION, record=record, unix_s=1e6)))
    assert core.halts == core.is_suspended(ME) == (not is_undone)


@pytest.mark.parametrize(
    ("resumed_at", "faulty_terms"),
    [((), [0]), ((6,), [0, 1]), ((4,), [0]), ((6, 2), [0, 1]), ((4, 4), [0])],
)
def test_states_are_faulty_from_the_audited_step_until_the_run_returns(resumed_at, faulty_terms):
    began = tuple(Beginning(term, step) for term, step in enumerate(resumed_at, 1))
    record = replace(RECORD, epoch=len(began), step=7, began=began)
    suspension = Suspension(SUBJECT, audited_step=4, until_unix_s=0.0)
    for step, expected in (4, []), (5, faulty_terms), (7, faulty_terms):
        assert [t for t in range(4) if has_faulty_work(suspension, record, t, step)] == expected


def situation_at(step, **needs):
    record = replace(RECORD, step=step)
    audits = copies.AuditNeeds(**needs)
    return copies.Situation(
        record=record, state=record, leader=LEADER, built=0, synced=True, audits=audits
    )


def test_an_audited_round_is_not_announced_ahead():
    core = Copies(LEADER, THREE, situation_at(7), (), random.Random(0))
    core.handle(copies.CopyWanted(0.0))
    core.handle(copies.Captured(0.0, (copy_of(0),)))
    effects = core.handle(copies.Observed(100.0, situation_at(9)))
    assert core.audits_step
    assert all(isinstance(effect, Send) and effect.message.next_step == 7 for effect in effects)
    assert core.handle(copies.CopyWanted(101.0))[0].record.step == 9


@pytest.mark.parametrize(("step_max", "deleted"), [(None, {5}), (4, {5, 7})])
def test_the_audited_round_outlasts_newer_ones(step_max, deleted):
    held = [copy_of(stage, replace(RECORD, step=n)) for stage in range(3) for n in (4, 5, 7)]
    situation = situation_at(7, pinned=frozenset({4}), step_max=step_max)
    core = Copies(LEADER, THREE, situation, held, random.Random(0))
    effects = core.handle(copies.Observed(0.0, situation))
    assert {e.copy.round.step for e in effects if isinstance(e, copies.Delete)} == deleted
    assert not any(isinstance(effect, copies.Capture) for effect in effects)


def test_earlier_releases_can_read_a_reduction_that_is_not_audited():
    body = encode_message(Reduce(1, RECORD.reduced_at, 1, ()))["body"]
    assert set(body) == {"index", "ballot", "step", "tallies"}


NUMBERS = st.integers(-1, 8)
PEERS = st.sampled_from((LEADER, ME, OTHER))
SUBJECTS = st.builds(Subject, st.integers(0, 1), NUMBERS, NUMBERS, PEERS)
ITEMS = st.one_of(
    st.builds(Finding, SUBJECTS, st.sampled_from(("failed", "dismissed", "")), NUMBERS),
    st.builds(Job, SUBJECTS, PEERS),
    st.builds(StageAudit, NUMBERS),
).map(encode)


@settings(max_examples=100)
@given(
    st.sampled_from(sorted(encode(FindingsReport(term=0)))), NUMBERS | st.lists(ITEMS, max_size=3)
)
def test_any_report_is_refused_or_handled(key, value):
    core = member()
    with suppress(RemoteProtocolError):
        report = plain(FindingsReport).decode_untrusted(
            encode(FindingsReport(term=0)) | {key: value}
        )
        core.handle(Received(0.0, LEADER, report))
    assert not core.suspensions
    assert all(4 <= stage.step < RECORD.step for stage in core.stages)
