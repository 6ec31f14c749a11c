"""Pipelines with a faulty host or a false accuser: real daemons."""

import json
from dataclasses import replace
from unittest import mock

import pytest
import trio

from murmura.node.stored.run.siblings import write_siblings
from murmura.swarm.pipeline.recovery.account_file import ACCOUNT_FILE
from murmura.swarm.pipeline.recovery.audits_file import AUDITS_FILE
from murmura.swarm.pipeline.recovery.journal import JOURNAL
from murmura.swarm.pipeline.stage.transcript import Transcript
from testkit.attacks.stages import FALSE_ACCUSER, FAULTS, SOUND
from testkit.world.exports import model_hash
from testkit.world.faulty_stages import audited_step, audits, named, set_fault
from testkit.world.kinds import KINDS, Run
from testkit.world.processes import CURRENT
from testkit.world.world import play

pytestmark = pytest.mark.slow

NEGATED = FAULTS["negated gradient"]
THREE = KINDS["pipeline"].with_keys({"training.steps": 10})
TWO = KINDS["pipeline, replicas"].with_keys({"training.steps": 10})


async def start(world, kind=THREE, flags="", stages=3):
    """Return the run and one host per stage, once all have passed an audit."""
    run = Run(world, kind)
    hosts = await run.start(**{"abc"[stage]: f"--stage {stage} {flags}" for stage in range(stages)})
    await world.until(lambda: all(map(audited_step, hosts)))
    return run, hosts


async def final_model(world, *nodes):
    await world.until(lambda: all(node.progress.finished for node in nodes))
    await nodes[0].output(f"export {nodes[0].files}/final")
    assert not world.errors
    return model_hash(nodes[0].files / "final")


async def exported(node, flags=""):
    return json.loads(await node.output(f"export {node.files}/export --json {flags}"))


def also(nodes):
    return " ".join(f"--also {node.state_dir}" for node in nodes)


@pytest.fixture(scope="module")
def sound_model():
    async def scenario(world):
        _, hosts = await start(world)
        model = await final_model(world, *hosts)
        assert (await hosts[1].output("status")).count("audited to step 9") == 3
        for host in hosts:
            assert (await exported(host))["unchecked_steps"] == []
        return model

    return play(scenario)


@pytest.mark.parametrize("stage", [pytest.param(0, marks=pytest.mark.guard), 1, 2])
def test_a_confirmed_fault_leaves_no_trace_in_the_model(stage, sound_model):
    async def scenario(world):
        run, hosts = await start(world)
        faulty = hosts.pop(stage)
        set_fault(faulty, NEGATED)
        await world.until(lambda: named(hosts[0], "suspensions") == {str(faulty.peer_id)})
        await world.until(lambda: hosts[0].step == 1)
        assert (await exported(hosts[0]))["step"] == 1
        assert f"{faulty} computed stage {stage}" in (await hosts[0].murmura("status")).stdout
        await run.join(spare := world.node("d"), hosts[0])
        model = await final_model(world, *hosts, spare)
        rows = json.loads(await hosts[0].output("checkpoints list --json"))["checkpoints"]
        last = {(row["epoch"] == 0, row["superseded"]) for row in rows if row["step"] == 10}
        assert last == {(True, True), (False, False)}
        assert not faulty.progress.finished
        assert "this node computed" in faulty.progress.problems[0]
        return model

    assert play(scenario) == sound_model


def test_a_fault_from_the_start_returns_the_run_to_its_initial_state(sound_model):
    async def scenario(world):
        run = Run(world, THREE)
        owner, faulty, other = await run.start(a="--stage 0", b="--stage 1", c="--stage 2")
        set_fault(faulty, NEGATED)
        await world.until(lambda: named(owner, "suspensions") and owner.step == 0)
        await run.join(world.node("d"), owner)
        return await final_model(world, owner, other)

    assert play(scenario) == sound_model


def test_stopped_nodes_do_not_offer_an_undone_step_as_the_result(sound_model):
    async def scenario(world):
        run, hosts = await start(world)
        owner, faulty, other = hosts
        set_fault(faulty, NEGATED)
        await world.until(lambda: named(owner, "suspensions") and owner.step == 1)
        await trio.sleep(30)
        for host in hosts:
            await host.stop()
        for host in owner, faulty:
            assert (await exported(host, f"--best {also(hosts)}"))["step"] == 0
            assert (await exported(host, also(hosts)))["step"] == 1
            (row,) = json.loads(await host.output("runs --json"))["runs"]
            assert (row["state"], row["step"]) == ("stopped", 1)
        listed = json.loads(await owner.output(f"checkpoints list --json {also(hosts)}"))
        assert {row["step"] for row in listed["checkpoints"] if row["superseded"]} == {10}
        assert 10 not in [each["step"] for each in listed["starts"]]
        named_step = await owner.murmura(f"checkpoints export undone --step 10 {also(hosts)}")
        assert named_step.code == 0
        assert "may be damaged" in named_step.stderr

        for host in owner, other:
            await host.output("runs prune --yes")
            host.start()
        await trio.sleep(60)
        await run.join(world.node("d"), owner)
        await final_model(world, owner, other)
        await exported(faulty, also(hosts))
        return model_hash(faulty.files / "export")

    assert play(scenario) == sound_model


def test_an_export_says_so_if_every_stored_step_is_undone():
    async def scenario(world):
        hosts = await Run(world, THREE).start(a="--stage 0", b="--stage 1", c="--stage 2")
        set_fault(hosts[1], NEGATED)
        await world.until(lambda: named(hosts[0], "suspensions") and hosts[0].step == 0)
        await hosts[1].stop()
        for host in hosts[:2]:
            refused = await host.murmura(f"export undone {also(hosts)}")
            assert refused.code == 1
            assert "every stored step has a faulty host's work" in refused.stderr

    play(scenario)


def test_a_repaired_host_returns_after_its_suspension(sound_model):
    async def scenario(world):
        mock.patch("murmura.protocols.pipeline.audits.disputes.SUSPENSION_S", 200).start()
        _, hosts = await start(world)
        set_fault(hosts[1], NEGATED)
        await world.until(lambda: named(hosts[0], "suspensions"))
        set_fault(hosts[1], SOUND)
        await trio.sleep(150)
        assert hosts[0].step == 1
        return await final_model(world, *hosts)

    assert play(scenario) == sound_model


def test_a_crash_of_all_members_keeps_neither_the_fault_nor_its_host(sound_model):
    async def scenario(world):
        run, hosts = await start(world)
        set_fault(hosts[1], NEGATED)
        await world.until(lambda: all(named(host, "suspensions") for host in hosts))
        await trio.sleep(1.1)
        for host in hosts:
            await host.kill()
        for host in hosts:
            host.start()
        await trio.sleep(60)
        await run.join(world.node("d"), hosts[0])
        return await final_model(world, hosts[0], hosts[2])

    assert play(scenario) == sound_model


def test_a_member_may_restart_before_a_suspended_leader_is_evicted():
    async def scenario(world):
        _, (leader, *others) = await start(world)
        set_fault(leader, NEGATED)
        await world.until(lambda: named(others[0], "suspensions"))
        await trio.sleep(1.1)
        await others[0].kill()
        others[0].start()
        await world.until(lambda: all(node.step == 1 for node in others), 200)

    play(scenario)


def test_a_disputed_last_step_is_not_final_on_a_member_that_is_left_alone():
    async def scenario(world):
        _, (owner, faulty) = await start(world, TWO, stages=2)
        set_fault(faulty, NEGATED)
        await world.until(lambda: named(owner, "accusations"))
        await trio.sleep(10)
        assert owner.step == 10
        await faulty.kill()
        await owner.kill()
        assert "may be damaged" in (await owner.murmura(f"export {owner.files}/export")).stderr
        owner.start()
        assert not await world.within(60, lambda: owner.progress.finished)

    play(scenario)


def test_a_recut_continues_from_the_audited_step_without_the_suspended_host():
    async def scenario(world):
        _, (owner, faulty, _) = await start(world)
        set_fault(faulty, NEGATED)
        await world.until(lambda: named(owner, "suspensions") and owner.step == 1)
        await trio.sleep(10)
        await owner.output("amend --recut")
        await world.until(lambda: owner.run and owner.run.recut_hosts)
        assert (len(owner.run.recut_hosts), owner.run.first_step) == (2, 1)

    play(scenario)


def test_a_run_returns_to_a_compact_copy():
    async def scenario(world):
        mock.patch("murmura.protocols.pipeline.copies.core.EXACT_ROUND_S", 0).start()
        run, hosts = await start(world)
        await run.join(world.node("d"), hosts[0], "--stage 0")
        set_fault(faulty := hosts.pop(1), NEGATED)
        await final_model(world, *hosts)
        assert named(hosts[0], "suspensions") == {str(faulty.peer_id)}

    play(scenario)


@pytest.mark.parametrize("remedy", ["ban", "dismiss"])
def test_a_false_accuser_halts_the_run_and_evicts_nobody(remedy, sound_model):
    async def scenario(world):
        _, (owner, liar, other) = await start(world)
        set_fault(liar, FALSE_ACCUSER)
        command = f"amend --ban {liar.peer_id.short}"
        await world.until(lambda: command in str(owner.progress.problems))
        await trio.sleep(100)
        status = " ".join((await owner.murmura("status")).stdout.split())
        assert "b accuses a" in status
        assert "c finds them correct" in status
        assert not any(audits(n, "suspensions") or n.progress.finished for n in (owner, other))
        assert "accuses" in (await owner.murmura(f"export {owner.files}/early")).stderr
        assert "is accused" in (await owner.murmura("amend --steps +5")).stderr
        assert "only another member" in (await owner.murmura("resume --force")).stderr
        if remedy == "ban":
            await owner.output(command)
        else:
            await other.output("resume --force")
        return await final_model(world, owner, other)

    assert play(scenario) == sound_model


@pytest.mark.parametrize(("remedy", "seed"), [("ban", 0), ("ban", 3), ("third member", 0)])
def test_of_two_members_one_cannot_evict_the_other(remedy, seed):
    async def scenario(world):
        mock.patch("murmura.protocols.pipeline.copies.rounds.AUDIT_ROUNDS", 1).start()
        run, (owner, faulty) = await start(world, TWO.with_keys({"training.steps": 12}), stages=2)
        set_fault(faulty, NEGATED)
        command = f"amend --ban {faulty.peer_id.short}"
        await world.until(lambda: command in str(owner.progress.problems))
        await trio.sleep(20)
        halted_at = owner.step
        await trio.sleep(60)
        assert owner.step == halted_at < 12
        assert owner.progress.peers == 2
        if remedy == "ban":
            await owner.output(command)
            await world.until(lambda: owner.step == 1 or "--force" in owner.progress.waiting_for)
            if owner.step > 1:  # the banned member is the one that breaks ties
                await owner.output("resume --force")
            await world.until(lambda: owner.step == 1)
        await run.join(spare := world.node("c"), owner)
        await world.until(lambda: owner.step < halted_at)
        await final_model(world, owner, spare)

    play(scenario, seed)


def test_a_host_cannot_show_other_tensors_than_it_has_exchanged():
    add = Transcript.add

    def add_another_input(transcript, call, tensors):
        """Keeps microbatch 0 as 1 and the reverse: correct work, but not on what was asked."""
        if CURRENT.get().name == "b":
            call = replace(call, microbatch=1 - call.microbatch)
        add(transcript, call, tensors)

    async def scenario(world):
        mock.patch("murmura.protocols.pipeline.copies.rounds.AUDIT_ROUNDS", 1).start()
        _, (owner, liar, _) = await start(world, THREE.with_keys({"training.steps": 100}))
        mock.patch.object(Transcript, "add", add_another_input).start()
        await world.until(lambda: "stage 1 is not audited after" in str(owner.progress.warnings))
        await world.until(lambda: str(liar.peer_id) in named(owner, "accusations"))
        await trio.sleep(60)
        assert audited_step(owner) == 1
        assert not audits(owner, "suspensions")

    play(scenario)


def test_an_auditor_keeps_to_its_download_limit():
    async def scenario(world):
        kind = replace(TWO, base={"num_hidden_layers": 2, "intermediate_size": 16384})
        run = Run(world, kind)
        await run.found(owner := world.node("a"), "--stage 0")
        size = (owner.files / "first-base" / "model.safetensors").stat().st_size
        await run.join(world.node("b"), owner, f"--fetch-max-mb {int(0.9 * size / 1e6)}")
        await final_model(world, owner, world.node("b"))
        assert [row["audited_step"] for row in audits(owner, "stages")] == [None, 9]
        assert "stage 0 is not audited: no other member can get" in owner.progress.warnings[0]

    play(scenario)


async def start_with_siblings(world, count):
    """The first `count` of three hosts share a machine."""
    hosts = await Run(world, THREE).start(a="--stage 0", b="--stage 1", c="--stage 2")
    await world.until(lambda: all(host.run for host in hosts))
    for host in hosts[:count]:
        write_siblings(host.participation.membership.folder, [h.peer_id for h in hosts[:count]])
        await host.stop()
        host.start()
    return hosts


def test_two_nodes_of_a_machine_cannot_get_a_host_suspended():
    async def scenario(world):
        first, second, other = hosts = await start_with_siblings(world, 2)
        await world.until(lambda: all(map(audited_step, hosts)))
        assert [h.status()["services"]["pipeline"]["audits_passed"] for h in hosts] == [1, 0, 2]
        for node in first, second:
            set_fault(node, FALSE_ACCUSER)
        await world.until(lambda: named(other, "accusations"))
        assert not await world.within(120, lambda: named(other, "suspensions"))
        assert [row["accuser"] for row in audits(other, "accusations")] == [str(first.peer_id)]

    play(scenario)


def test_a_machine_that_hosts_all_stages_has_neither_audits_nor_copies_elsewhere(sound_model):
    async def scenario(world):
        hosts = await start_with_siblings(world, 3)
        assert await final_model(world, *hosts) == sound_model
        section = hosts[0].status()["services"]["pipeline"]
        assert section["stages_only_once"] == [0, 1, 2]
        assert "stage 1 is not audited: no other machine can check it" in section["warnings"]
        assert "no member can take a copy" in (await hosts[1].murmura("leave")).stderr

    play(scenario)


def test_a_recut_to_one_stage_keeps_the_marks_and_adds_the_later_steps():
    async def scenario(world):
        _, (owner, leaver, other) = await start(world)
        await world.until(lambda: owner.step >= 6)
        await leaver.output("leave")
        await leaver.stop()
        await owner.output("amend --recut --stages 1")
        await final_model(world, owner, other)
        await other.kill()
        for node in owner, other:
            assert (await exported(node))["unchecked_steps"] == [[3, 10]]

    play(scenario)


@pytest.mark.parametrize("successor", ["replacement", "recut"])
def test_the_steps_of_a_host_that_leaves_before_its_audit_stay_marked(successor):
    async def scenario(world):
        run, (owner, faulty, other) = await start(world)
        set_fault(faulty, NEGATED)
        await world.until(lambda: owner.step >= 6)
        last = json.loads(await faulty.output("leave --json"))["step"]
        await faulty.stop()
        if successor == "recut":
            await owner.output("amend --recut")
        else:
            await run.join(other := world.node("d"), owner)
        await final_model(world, owner, other)
        assert f"steps 3 to {last} has passed no audit" in str(other.progress.warnings)
        await other.kill()
        for node in owner, other:
            export = await node.murmura(f"export {node.files}/export --json")
            assert json.loads(export.stdout)["unchecked_steps"] == [[3, last]]
            assert export.stderr.count("has passed no audit") == 1

        (account,) = other.state_dir.glob(f"runs/*/{ACCOUNT_FILE}")
        account.unlink()
        assert (await exported(other))["unchecked_steps"] == [[1, last]]

    play(scenario)


def test_a_run_from_before_accounts_is_judged_by_its_journal():
    async def scenario(world):
        _, hosts = await start(world)
        await final_model(world, *hosts)
        await hosts[0].stop()
        (account,) = hosts[0].state_dir.glob(f"runs/*/{ACCOUNT_FILE}")
        account.unlink()
        assert (await exported(hosts[0]))["unchecked_steps"] == []
        assert json.loads(await hosts[0].output("runs --json"))["runs"][0]["state"] == "finished"

    play(scenario)


@pytest.mark.parametrize("restarted", ["abc", "b"])
def test_a_restart_during_the_last_audit_repeats_it(restarted):
    async def scenario(world):
        _, hosts = await start(world, THREE.with_keys({"training.steps": 5}))
        set_fault(hosts[1], NEGATED)
        while hosts[0].step < 5:  # noqa: ASYNC110 - polls
            await trio.sleep(0.01)
        for node in map(world.node, restarted):
            await node.kill()
        assert json.loads(await hosts[1].output("runs --json"))["runs"][0]["state"] == "stopped"
        for node in map(world.node, restarted):
            node.start()
        await world.until(lambda: named(hosts[0], "suspensions") or hosts[0].progress.finished)
        assert named(hosts[0], "suspensions") == {str(hosts[1].peer_id)}

    play(scenario)


async def standings(node, flags=""):
    listed = json.loads(await node.output(f"checkpoints list --json {flags}"))
    return {row["step"]: row["standing"] for row in listed["models"]}


def test_undone_steps_stay_undone_without_their_evidence_and_after_a_recut():
    async def scenario(world):
        _, hosts = await start(world, THREE.with_keys({"training.steps": 5}))
        owner, faulty, other = hosts
        set_fault(faulty, NEGATED)
        await world.until(lambda: named(owner, "suspensions") and owner.step == 1)
        await trio.sleep(10)
        await other.kill()
        for name in JOURNAL, AUDITS_FILE, ACCOUNT_FILE:
            next(other.state_dir.glob(f"runs/*/{name}")).unlink()
        (row,) = json.loads(await other.output("runs --json"))["runs"]
        assert (row["state"], row["step"]) == ("stopped", 1)
        assert await standings(other, also(hosts)) == {1: "checked", 5: "undone"}

        other.start()
        await trio.sleep(60)
        await owner.output("amend --recut --steps 3")
        await final_model(world, owner, other)
        assert (await standings(owner))[3] == "final"
        refused = await owner.murmura("amend --rewind 5 --steps 8")
        assert "step 5 has a faulty host's work" in refused.stderr

    play(scenario)
