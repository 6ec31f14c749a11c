"""A host turns faulty, or a member lies, while others restart."""

from typing import get_args

import pytest

from murmura.protocols.pipeline.audits import disputes
from murmura.protocols.pipeline.audits.assigning import StepAudit
from murmura.protocols.pipeline.audits.core import Audits
from murmura.protocols.pipeline.audits.messages import (
    Finding,
    FindingsReport,
    Outcome,
    StageAudit,
    Subject,
)
from tests.sim.audits.world import STEPS, AuditWorld

SEEDS = range(60)


def play_fault(seed):
    world = AuditWorld(seed)
    rng = world.rng
    faulty = rng.choice(world.peers)
    honest = [peer for peer in world.peers if peer != faulty]
    world.faulty[faulty] = sound_step = rng.choice((0, STEPS - 1, *rng.sample(range(STEPS), 2)))
    for _ in range(3):
        world.clock.after(rng.uniform(0, 100), world.restart, rng.choice(world.peers))
    while not all(world.cores[peer].is_settled for peer in honest):
        assert world.clock.now_s < 1000, "the run is stuck"
        world.clock.run_until(world.clock.now_s + 1)
        is_final = any(core.is_settled for core in world.cores.values())
        assert world.returns or not is_final, "the fault is in the final model"
    assert len(world.returns) == 1
    assert world.returns[0] <= sound_step, "the run kept faulty steps"
    assert list(world.record.view) == honest


def play_liar(seed):
    world = AuditWorld(seed)
    rng = world.rng
    liar, *honest = rng.sample(world.peers, len(world.peers))
    world.clock.run_until(rng.uniform(10, 100))
    for _ in range(20):
        member = rng.choice(world.record.members)
        subject = Subject(0, world.record.step - rng.randrange(3), member.stage, member.peer)
        findings = (Finding(subject, outcome, 0) for outcome in rng.sample(get_args(Outcome), 6))
        world.cast(liar, rng.choice(honest), FindingsReport(term=0, findings=tuple(findings)))
        world.clock.run_until(world.clock.now_s + 3)
        assert not any(core.suspensions for core in world.cores.values()), "one member has evicted"


@pytest.mark.sampled
@pytest.mark.parametrize("seed", SEEDS)
def test_a_lasting_fault_is_undone_and_a_liar_evicts_nobody(seed):
    play_fault(seed)
    play_liar(seed)


def play_until_settled(world):
    while not all(world.cores[peer].is_settled for peer in world.record.view):
        assert world.clock.now_s < 1000, "the run is stuck"
        world.clock.run_until(world.clock.now_s + 1)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", SEEDS)
def test_a_restart_during_the_last_audit_lets_no_fault_through(seed):
    world = AuditWorld(seed)
    faulty = world.rng.choice(world.peers)
    world.faulty[faulty] = STEPS - 1
    while world.record.step < STEPS:
        world.clock.run_until(world.clock.now_s + 1)
    for peer in world.peers:
        world.restart(peer)
    play_until_settled(world)
    assert faulty not in world.record.view


def repeat_as_own(self, me, now_unix_s, record):
    return (each.finding for each in self.statements)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "bug", "play", "symptom"),
    [
        (StepAudit, "applied_to", lambda self, *_, **__: StageAudit(self.step), play_fault, "kept"),
        (Audits, "halts", False, play_fault, "in the final model"),
        (disputes.Disputes, "own_findings", repeat_as_own, play_liar, "has evicted"),
    ],
)
def test_an_injected_bug_is_caught(monkeypatch, owner, name, bug, play, symptom):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match=symptom):
        list(map(play, SEEDS))
