"""Recuts, departures and exports of pipelines whose members come and go: real daemons."""

import json
import shutil
from dataclasses import replace
from errno import ENOSPC
from unittest import mock

import pytest
import trio

from murmura.protocols.pipeline.recovery.lost_majority import LostMajority
from murmura.swarm.inputs.files.sparse_model import SparseModel
from murmura.swarm.pipeline.recovery.journal import JOURNAL, stored_record
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

LONG = {"training.steps": 500}
TWO_STAGES = KINDS["pipeline, replicas"].with_keys(LONG)
THREE_STAGES = KINDS["pipeline"].with_keys(LONG)
NO_COPIES = {"pipeline.copies": '"never"', "pipeline.audits": None}


def copies(node):
    return node.status().get("services", {}).get("pipeline", {}).get("copies") or {}


def copied_step(node):
    return copies(node).get("step") or 0


async def exported(node):
    """Return the step and the adapters of a new export."""
    path = node.files / "export"
    facts = json.loads(await node.output(f"export {path} --json"))
    return facts["step"], (path / "adapter_model.safetensors").read_bytes()


async def recut(node, flags):
    return json.loads(await node.output(f"amend --recut {flags} --json"))["amendments"][-1]


async def train_without_the_owner(world):
    """Return the owner, which is back alone, and a stopped member that has trained further."""
    run = Run(world, TWO_STAGES)
    owner, member = await run.start(a="--stage 0", b="--stage 1")
    await world.until(lambda: copied_step(owner))
    await owner.stop()
    away = member.step
    await run.join(world.node("c"), member, f"--model {owner.files}/first-base")
    await world.until(lambda: copied_step(member) > away + 1)
    await member.stop()
    await world.node("c").stop()
    owner.start()
    await trio.sleep(15)
    return owner, member


@pytest.mark.parametrize(
    "case", [pytest.param("waiting", marks=pytest.mark.guard), "paused", "compact"]
)
def test_a_recut_by_an_owner_who_was_away_takes_the_members_state(case, monkeypatch):
    if case == "compact":
        monkeypatch.setattr("murmura.protocols.pipeline.copies.core.EXACT_ROUND_S", 0.0)

    async def scenario(world):
        owner, member = await train_without_the_owner(world)
        step, _ = await exported(member)
        member.start()
        await trio.sleep(10)
        if case == "paused":
            await member.output("pause")
        await trio.sleep(20)
        assert (await recut(owner, "--stages 1"))["step"] == step
        await world.until(lambda: owner.step > step)

    play(scenario)


def test_an_owner_who_is_back_alone_recuts_only_by_force():
    async def scenario(world):
        owner, member = await train_without_the_owner(world)
        refusal = await owner.murmura("amend --recut --stages 1")
        assert refusal.code != 0
        assert f"{member.peer_id.short} may have continued" in refusal.stderr
        step, _ = await exported(owner)
        assert (await recut(owner, "--stages 1 --force"))["step"] == step
        member.start()
        await world.until(lambda: member.progress.in_run)
        assert "amend --rewind" in " ".join(member.progress.warnings)

    play(scenario)


def test_a_recut_does_not_go_behind_a_state_that_it_cannot_fetch():
    async def scenario(world):
        owner, member = await train_without_the_owner(world)
        lost = (await exported(member))[0] - (await exported(owner))[0]
        member.start()
        await trio.sleep(30)
        for file in member.state_dir.glob("runs/*/checkpoints/copies/exact/stage+0/*.safetensors"):
            file.write_bytes(bytes(file.stat().st_size))
        refusal = await owner.murmura("amend --recut --stages 1")
        assert refusal.code != 0
        assert f"lose {lost} steps" in refusal.stderr
        assert "steps discarded" in (await recut(owner, "--stages 1 --force"))["summary"]

    play(scenario)


async def leave_and_vanish(node):
    await node.output("leave")
    await node.stop()
    for folder in (node.state_dir, node.files):
        shutil.rmtree(folder)


@pytest.mark.parametrize("order", [pytest.param("ca", marks=pytest.mark.guard), "ac", "ab"])
def test_two_members_leave_with_base_weights_and_replacements_continue(order):
    async def scenario(world):
        run = Run(world, THREE_STAGES)
        nodes = await run.start(a="", b="", c="")
        (survivor,) = (node for node in nodes if node.name not in order)
        await world.until(lambda: all(map(copied_step, nodes)))
        first, second = map(world.node, order)
        await leave_and_vanish(first)
        if first is nodes[0]:  # whoever took over its weights must remember them
            await second.stop()
            second.start()
            await world.until(lambda: copied_step(second))
            await trio.sleep(20)
        await leave_and_vanish(second)
        step = survivor.step
        for name in "de":
            await run.join(world.node(name), survivor)
        await world.until(lambda: survivor.step > step, 200)
        assert not survivor.progress.warnings

    play(scenario)


def test_a_member_stays_and_trains_while_nobody_can_take_its_base_weights():
    async def scenario(world):
        owner, member = await Run(world, TWO_STAGES).start(a="--stage 0", b="--stage 1")
        await world.until(lambda: copied_step(member))
        with mock.patch.object(SparseModel, "fetch_stage", side_effect=OSError(ENOSPC, "full")):
            refusal = await owner.murmura("leave")
        assert refusal.code == 1
        assert "the base weights of stage 0" in refusal.stderr
        step = owner.step
        await world.until(lambda: owner.step > step)
        await owner.output("leave")

    play(scenario)


def test_leave_fails_if_nobody_can_store_the_stage():
    async def scenario(world):
        owner, member = await Run(world, TWO_STAGES).start(a="--stage 0", b="--stage 1")
        await world.until(lambda: 0 < copied_step(owner) < owner.step)
        world.disks.full.add(owner.state_dir)
        refusal = await member.murmura("leave")
        assert refusal.code == 1
        assert "stage 1 of" in refusal.stderr

    play(scenario)


@pytest.mark.guard
def test_the_state_of_a_recut_is_exported_by_a_waiting_paused_or_stopped_node():
    async def scenario(world):
        owner, *others = await Run(world, THREE_STAGES).start(a="", b="", c="")
        await world.until(lambda: owner.step >= 2)
        step = (await recut(owner, "--stages 2"))["step"]
        for node in others:
            await node.kill()
        await world.until(lambda: "amendment applied: number=1" in owner.log)
        await trio.sleep(15)
        waiting = await exported(owner)
        assert waiting[0] == step
        await owner.output("pause")
        await trio.sleep(15)
        assert await exported(owner) == waiting
        await owner.stop()
        assert await exported(owner) == waiting

    play(scenario)


def test_giving_up_a_host_says_what_is_lost_and_the_warning_outlasts_a_restart():
    async def scenario(world):
        run = Run(world, THREE_STAGES)
        owner, _, lost = await run.start(a="", b="", c="")
        await world.until(lambda: 0 < copied_step(owner) < owner.step - 1)
        await lost.kill()
        await world.until(lambda: copies(owner).get("wait_seconds") is not None)
        assert lost.peer_id.short in owner.progress.waiting_for
        said = json.loads(await owner.output("resume --force --json"))["lost"]
        assert f"returns to step {copied_step(owner)}" in said
        await run.join(world.node("d"), owner)
        await world.until(lambda: owner.progress.warnings)
        await owner.stop()
        owner.start()
        await world.until(lambda: owner.progress.in_run)
        assert "the run went back" in owner.progress.warnings[0]

    play(scenario)


def test_a_run_resumes_from_disk_after_a_failed_service_has_ended_its_quorum():
    async def scenario(world):
        nodes = await Run(world, TWO_STAGES).start(a="", b="")
        await world.until(lambda: all(map(copied_step, nodes)))
        step = nodes[0].step
        min(nodes, key=lambda node: node.peer_id).crash("pipeline")
        await world.until(lambda: all(node.step > step + 1 for node in nodes), 300)

    play(scenario)


def test_before_the_first_step_every_member_names_the_stage_without_a_host():
    async def scenario(world):
        nodes = await Run(world, THREE_STAGES).start(a="--stage 0", b="--stage 1")
        await trio.sleep(60)
        assert [node.progress.waiting_for for node in nodes] == ["peers for stages [2]"] * 2

    play(scenario)


@pytest.mark.parametrize("keys", [{}, NO_COPIES], ids=["copies", "no copies"])
@pytest.mark.parametrize("event", ["one crashes", "both crash", "both stop"])
def test_a_run_that_is_interrupted_before_its_first_step_starts_once_it_has_all_hosts(event, keys):
    async def scenario(world):
        run = Run(world, THREE_STAGES.with_keys(keys))
        owner, member = await run.start(a="--stage 0", b="--stage 1")
        await trio.sleep(30)
        # Of two members, the one with the smaller id has the majority.
        nodes = sorted((owner, member), key=lambda node: node.peer_id)
        lost = nodes[:1] if event == "one crashes" else nodes
        for node in lost:
            await (node.stop() if event == "both stop" else node.kill())
        await trio.sleep(10)
        for node in lost:
            node.start()
        await trio.sleep(60)
        await run.join(world.node("c"), owner, f"--model {owner.files}/first-base")
        await world.until(lambda: owner.step > 1 and member.step > 1, 300)

    play(scenario)


def test_a_late_offer_of_a_member_without_checkpoints_does_not_count_as_its_crash():
    async def scenario(world):
        run = Run(world, TWO_STAGES.with_keys(NO_COPIES))
        owner, _, spare = await run.start(
            a="--stage 0", b="--stage 1", c="--stage 1 --checkpoint-every-s 3600"
        )
        await world.until(lambda: spare.step > 1)
        await spare.kill()
        with mock.patch.object(
            LostMajority, "back", autospec=True, side_effect=LostMajority.back
        ) as back:
            spare.start()
            step = owner.step
            await world.until(lambda: spare.progress.in_run and spare.step > step + 1)
        assert back.called
        admitted = stored_record(next(owner.state_dir.rglob(JOURNAL)).parent).view
        announced = {call.args[3] for call in back.call_args_list}
        assert announced == {admitted.find(spare.peer_id).incarnation}

    play(scenario)


@pytest.mark.parametrize("keys", [{}, NO_COPIES], ids=["copies", "no copies"])
def test_a_new_swarm_resumes_without_the_members_of_the_old_one(keys):
    async def scenario(world):
        run = Run(world, TWO_STAGES.with_keys(keys))
        owner, *former = await run.start(a="--stage 0", b="--stage 1", c="--stage 1")
        await world.until(lambda: owner.step > 10)
        for node in owner, *former:
            await node.kill()
        line = owner.line
        owner.start(f"{line} --new-swarm")
        member = world.node("d")
        await run.join(member, owner, f"--model {owner.files}/first-base")
        await world.until(lambda: member.step > 2)
        async with trio.open_nursery() as nursery:
            for node in owner, member:
                nursery.start_soon(node.stop)
        owner.start(line)
        member.start()
        await world.until(lambda: owner.step == member.step == 7, 300)
        assert not owner.status()["services"]["pipeline"]["warnings"]

    play(scenario)


def test_a_rewind_counts_the_steps_that_are_on_no_disk_yet():
    async def scenario(world):
        owner, _ = await Run(world, TWO_STAGES).start(a="", b="")
        await world.until(lambda: owner.step == 6)
        assert copied_step(owner) < 6
        assert "discards 6 steps" in (await owner.murmura("amend --rewind 0")).stderr

    play(scenario)


@pytest.mark.guard
def test_a_run_resumes_if_its_last_member_had_joined_after_the_last_step():
    async def scenario(world):
        kind = replace(TWO_STAGES, options=TWO_STAGES.options.replace("--stages 2", "--stages 1"))
        run = Run(world, kind.with_keys({"training.steps": 4}))
        (owner,) = await run.start(a="")
        await world.until(lambda: owner.progress.finished)
        late = world.node("b")
        await run.join(late, owner, f"--model {owner.files}/first-base")
        await world.until(lambda: late.progress.finished)
        await trio.sleep(10)
        await owner.stop()
        await trio.sleep(10)
        await late.stop()
        owner.start()
        late.start()
        await trio.sleep(60)
        await owner.output("amend --steps +4")
        await world.until(lambda: owner.step == late.step == 8)

    play(scenario)


def test_a_stopped_host_explains_an_older_export_and_what_pruning_keeps():
    async def scenario(world):
        owner, member = await Run(world, TWO_STAGES).start(a="--stage 0", b="--stage 1")
        await world.until(lambda: 0 < copied_step(owner) < owner.step - 1)
        async with trio.open_nursery() as nursery:
            for node in owner, member:
                nursery.start_soon(node.stop)
        alone = await owner.murmura("export alone")
        assert "`murmura export PATH --also DIR`" in alone.stderr
        whole = await owner.murmura(f"export whole --also {member.state_dir}")
        assert whole.code == 0
        assert "--also" not in whole.stderr
        assert "stores nothing" not in whole.stderr
        mistaken = await owner.murmura(f"export mistaken --also {member.files}")
        assert f"{member.files} stores nothing of this run" in mistaken.stderr
        assert "keeps its older checkpoints" in (await owner.murmura("runs prune --yes")).stderr

    play(scenario)
