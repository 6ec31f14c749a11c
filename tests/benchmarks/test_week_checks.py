"""Each invariant of the week catches an injected bug, and chosen weeks pass without one."""

import dataclasses
import itertools
import random
from unittest import mock

import pytest
import trio

from benchmarks.week.checks.holdings import first_sound_term, run_of, whole_step
from benchmarks.week.checks.losses import admits_loss
from benchmarks.week.checks.quality import reference_of
from benchmarks.week.checks.results import Results
from benchmarks.week.findings import FAILURES
from benchmarks.week.gaining import play_gaining
from benchmarks.week.group import Group
from benchmarks.week.plans import Pair, Plan
from benchmarks.week.week import play_events, play_week
from murmura.node.errors import NodeError
from murmura.swarm.collective.defences.scoring import Harm
from murmura.swarm.mode import Handover
from murmura.swarm.results.export import single_file
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.hosting.progress import advance
from testkit.attacks.stages import FAULTS
from testkit.world.faulty_stages import set_fault
from testkit.world.kinds import KINDS
from testkit.world.world import STDERR, play

GOSSIP = Plan("gossip", "guests", progress=0.5)
MIXTURE = Plan("moe", "guests")


def during(first, second, plan=GOSSIP, **timing):
    return dataclasses.replace(plan, in_training=(Pair(first, second, **timing),))


async def nothing(*_, **__):
    return []


async def no_handover(*_, **__):
    return Handover(None, 0, ())


async def forever(*_, **__):
    await trio.sleep_forever()


async def hang_after_a_minute(peer, job, *arguments):
    await (forever if trio.current_time() > 60 else job)(*arguments)


def refuse(*_, **__):
    raise NodeError("injected")


def drifting_exports(after):
    """Return a writer whose files all differ, after some correct ones."""
    numbers = itertools.count(-after + 1)
    write = single_file.write_tensors

    def drifting(path, tensors, about):
        drift = max(0, next(numbers))
        return write(path, {name: tensor + drift for name, tensor in tensors.items()}, about)

    return drifting


def scaled_steps(factor):
    """Return an optimizer step that is equally wrong on all members, so that they still agree."""
    apply = HostedModule.apply
    return lambda hosted, gradient, *, rate: apply(hosted, gradient, rate=factor * rate)


STEP = "swarm.runtime.hosting.module.HostedModule.apply"
BUGS = {
    "silent_losses": (
        during("stop", "evening"),
        {
            "node.stored.checkpoints.service.Checkpoints.scan": nothing,
            "node.stored.run.begun.StartMarker.without_us": lambda self: False,
        },
    ),
    "unfinished": (Plan("gossip", "job"), {"node.daemon.completion.job.Job.run": forever}),
    "models_differing": (
        GOSSIP,
        {"swarm.results.export.writing.write_tensors": drifting_exports(0)},
    ),
    "false_health_reports": (
        GOSSIP,
        {"protocols.member.health.Health.problem": lambda *_: "injected"},
    ),
    "silent_stalls": (
        during("kill_all", "evening"),
        {"swarm.whole_model.peer.WholeModelPeer._run_job": hang_after_a_minute},
    ),
    "damaged_results": (
        dataclasses.replace(GOSSIP, after_the_end=(Pair("stop", "return"),)),
        {"swarm.results.export.writing.write_tensors": drifting_exports(3)},
    ),
    "failed_exports": (
        during("stop", "pause"),
        {"node.commands.results.stored_export.export_runs": refuse},
    ),
    "lost_on_leave": (
        during("leave", "leave", Plan("moe, full machines", "guests")),
        {"node.daemon.handlers.replacing._hand_over": no_handover},
    ),
    "honest_blamed": (MIXTURE, {"moe.checks.recompute.is_far": lambda *_: True}),
    "honest_suspended": (
        Plan("collective, reserve", "guests"),
        {
            "swarm.collective.defences.scoring.Scorer.passes_probe": lambda *_: False,
            "swarm.collective.defences.scoring.Scorer.test": lambda *_, **__: Harm(mean=True),
        },
    ),
    "failed_failovers": (
        dataclasses.replace(MIXTURE, has_failover=True),
        {"moe.result.outcome.Outcome.stop_waiting": lambda self: "injected"},
    ),
    "wrong_results": (GOSSIP, {STEP: scaled_steps(0.1)}),
    "slowed_by_joiners": (
        None,
        {"protocols.member.completion._working": lambda _, others: set(others)},
    ),
}
ROUTED = Plan("routed", "relay")
SHARDED = Plan("collective, shards", "guests")
COLLECTIVE = Plan("collective", "guests", progress=0.5)
WEEKS = [
    during("outrun", "partition", COLLECTIVE, in_recovery=True, lasts_s=80),
    during("kill_in_exchange", "full_disk", COLLECTIVE),
    during("return", "join_while_all_are_away", COLLECTIVE),
    during("missing_shards", "deleted_cache", SHARDED, lasts_s=80),
    during("missing_shards", "kill_all", Plan("gossip, shards", "guests"), gap_s=200),
    during("full_disk", "evening"),
    during("full_disk", "correct_data", ROUTED, lasts_s=80),
    during("pause", "withdraw", ROUTED),
    Plan(
        "routed", "relay", after_the_end=(Pair("stop", "allowlist"), Pair("ban", "restore_backup"))
    ),
]


def test_each_invariant_has_a_bug():
    assert set(BUGS) == set(FAILURES)


@pytest.mark.slow
@pytest.mark.parametrize("failure", BUGS)
def test_an_injected_bug_is_caught(monkeypatch, failure):
    plan, patches = BUGS[failure]
    if failure == "wrong_results":
        reference_of(plan.kind)  # is cached, and must not have the bug
    for name, replacement in patches.items():
        monkeypatch.setattr(f"murmura.{name}", replacement)
    findings = play_week(plan, seed=0) if plan else play_gaining(0, log_to=STDERR)
    assert failure in findings.failures


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "factor"), [("pipeline", 0.999), ("collective", 0.1), ("moe", 0.1), ("routed", 0.1)]
)
def test_a_wrong_result_is_caught_in_the_other_modes(monkeypatch, kind, factor):
    reference_of(kind)
    monkeypatch.setattr(f"murmura.{STEP}", scaled_steps(factor))
    assert list(play_week(Plan(kind, "guests"), seed=0).failures) == ["wrong_results"]


@pytest.mark.parametrize(
    ("warning", "is_enough"),
    [
        ("the run went back 10 steps from step 14", True),
        ("the run went back 1 step from step 3", False),
        ("the run goes back to step 4", True),
        ("the run went back to step 12", False),
        ("all members skip 1 shard, and repeat other text instead", False),
    ],
)
def test_a_warning_excuses_only_a_loss_of_its_size(warning, is_enough):
    assert admits_loss(warning, version=5, lost=8) == is_enough


@pytest.mark.slow
def test_a_wait_that_passes_for_work_is_caught(monkeypatch):
    monkeypatch.setattr("murmura.moe.trunk.layer_client.mark_waiting", advance)
    plan = Plan(
        kind="moe, full machines",
        setup="job",
        in_training=(
            Pair("allowance", "full_disk", gap_s=2.0, in_recovery=False, lasts_s=80.0),
            Pair("ban", "kill", gap_s=25.0, in_recovery=False, lasts_s=5.0),
        ),
        after_the_end=(Pair("leave", "leave", gap_s=25.0, in_recovery=False, lasts_s=5.0),),
        progress=0.3,
    )
    assert "false_health_reports" in play_week(plan, seed=6008).failures


@pytest.mark.slow
@pytest.mark.parametrize("plan", WEEKS)
def test_events_that_once_lost_work_or_stalled_a_run(plan):
    findings = play_week(plan, seed=0)
    assert not findings.failures
    for pair in (*plan.in_training, *plan.after_the_end):
        assert findings.counts[pair.first]
        assert findings.counts[pair.second]


@pytest.mark.slow
def test_a_faster_member_gets_a_seat_in_a_full_group():
    findings = play_week(Plan("collective, seats", "guests"), seed=0)
    assert not findings.failures
    assert findings.counts["seconds_of_seat_changes"]


@pytest.mark.slow
def test_a_faulty_host_is_named_and_the_run_survives_a_further_failure():
    findings = play_week(during("faulty_host", "kill", MIXTURE, gap_s=30), seed=0)
    assert not findings.failures
    assert findings.counts["faulty_hosts_named"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["collective", "routed"])
def test_a_member_that_trains_a_whole_model_can_turn_faulty(kind):
    findings = play_events(during("faulty_host", "return", Plan(kind, "guests"), gap_s=60), seed=0)
    assert findings.counts["faulty_host"]
    assert not findings.failures


@pytest.mark.slow
def test_steps_that_audits_have_undone_do_not_count_as_a_model():
    async def scenario(world):
        group = Group(world, KINDS["pipeline, replicas"], "guests", random.Random(0), "")
        results = Results(group)
        machine, other, _ = await group.run.start(a="--device cpu,cpu", b="", c="")
        set_fault(machine, FAULTS["negated gradient"])
        await world.until(lambda: first_sound_term(machine, run_of(machine)))
        await machine.stop()
        assert whole_step(machine, run_of(machine))
        assert "faulty host's work" in (await machine.murmura("export undone")).stderr
        await results.export(machine)
        assert not group.findings.failures

        await world.until(lambda: other.progress.finished)
        await other.stop()
        assert first_sound_term(other, run_of(other))
        with mock.patch("murmura.node.commands.results.stored_export.export_runs", refuse):
            await results.export(other)
        assert "failed_exports" in group.findings.failures

    play(scenario)


@pytest.mark.slow
def test_a_mixture_may_wait_while_no_member_has_room_for_a_faulty_hosts_experts():
    plan = Plan("moe, full machines", "guests", progress=0.3)
    findings = play_week(during("faulty_host", "service_crash", plan, gap_s=30), seed=0)
    assert not findings.failures
    assert findings.counts["faulty_hosts_named"]
