"""The end of a run is a stored fact: real daemons that restart after it."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import trio
from safetensors.torch import load_file

from murmura.node import exit_codes
from murmura.node.daemon.training.ending import Ending
from murmura.node.daemon.training.service import TrainingService
from murmura.node.stored.exports.destination import exported_step
from murmura.node.stored.runs import stored_runs
from murmura.swarm.pipeline.copies.transfer import Uploads
from murmura.swarm.results.export.identity import model_hash
from murmura.swarm.runtime.calls import Refusal
from murmura.swarm.runtime.state.final import FINAL, write_final
from testkit.world.kinds import KINDS, Run
from testkit.world.relay import Relay
from testkit.world.world import play

pytestmark = pytest.mark.slow

WITHOUT_COPIES = "pipeline, all weights"
PIPELINE = "pipeline, replicas"


def short_run(world, kind):
    keys = {"training.steps": 4 if "pipeline" in kind else 16}
    if kind == WITHOUT_COPIES:
        keys["pipeline.copies"] = '"never"'
    return Run(world, KINDS[kind].with_keys(keys))


def job(path):
    return f"--export {path} --exit-when-done"


def weights(path):
    (file,) = path.glob("*.safetensors") if path.is_dir() else (path,)
    return file.read_bytes()


async def finish_jobs(world, kind):
    """Return the owner, and the path of its export."""
    flags = {name: job(world.node(name).files / "model") for name in "ab"}
    nodes = await short_run(world, kind).start(**flags)
    await world.until(lambda: all(node.exit_code == 0 for node in nodes))
    return nodes[0], nodes[0].files / "model"


@pytest.mark.parametrize(
    ("kind", "has_record"),
    [
        pytest.param(PIPELINE, True, marks=pytest.mark.guard),
        (PIPELINE, False),
        ("collective", True),
        ("collective", False),
        ("gossip", True),
        ("gossip", False),
    ],
)
def test_a_job_that_is_repeated_alone_writes_the_same_model_and_exits(kind, has_record):
    async def scenario(world):
        owner, first = await finish_jobs(world, kind)
        if not has_record:  # as after an earlier release
            next(owner.state_dir.rglob(FINAL)).unlink()
        for node in world.nodes.values():
            again = node.files / "again"
            node.start(node.line.replace("files/model", "files/again"))
            await world.until(lambda node=node: node.exit_code == 0, 200)
            assert weights(again) == weights(first)
            assert not any("not the final model" in line for line in node.log)

    play(scenario)


def test_the_host_of_one_stage_completes_its_job_alone_only_while_its_export_is_intact():
    async def scenario(world):
        owner, path = await finish_jobs(world, WITHOUT_COPIES)
        final = weights(path)
        await owner.output(f"export {owner.files}/copy")
        assert weights(owner.files / "copy") == final
        owner.start()
        await world.until(lambda: owner.exit_code == 0, 60)
        (path / "model.safetensors").write_bytes(final[:100])
        owner.start()
        assert not await world.within(60, lambda: not owner.is_running)
        world.node("b").start()
        await world.until(lambda: owner.exit_code == 0)
        assert weights(path) == final

    play(scenario)


def test_a_host_whose_stage_another_member_still_needs_does_not_exit_with_0():
    async def scenario(world):
        flags = {
            name: f"{job(world.node(name).files / 'model')} --finish-wait-s 20" for name in "ab"
        }
        owner, member = await short_run(world, WITHOUT_COPIES).start(**flags)
        collect = TrainingService.collect

        async def slow_on_member(self, path, **options):
            if path.is_relative_to(member.files):
                await trio.sleep_forever()
            return await collect(self, path, **options)

        with mock.patch.object(TrainingService, "collect", slow_on_member):
            await world.until(lambda: not owner.is_running)
        assert (owner.files / "model").exists()
        assert owner.exit_code == exit_codes.TRY_AGAIN
        assert "may still need this node's part of the model: b" in owner.daemon.stderr

    play(scenario)


@pytest.mark.parametrize("role", ["--stage 0", "--no-host"])
def test_a_teams_owner_exports_an_earlier_run_whose_stages_it_lacks(role):
    async def scenario(world):
        owner, member, _ = await short_run(world, WITHOUT_COPIES).start(a=role, b="", c="")
        await world.until(lambda: owner.progress.finished and member.progress.finished)
        await member.output(f"export {member.files}/model")
        second = Run(world, KINDS["gossip"], "second")
        await second.write(owner)
        await owner.output(f"team add {second.file}")
        await world.until(lambda: owner.status().get("run", {}).get("name") == "second", 100)
        await owner.output(f"export first {owner.files}/model")
        assert weights(owner.files / "model") == weights(member.files / "model")
        assert "another format" in (await owner.murmura("export first half --dtype float16")).stderr
        next(owner.state_dir.glob("runs/*/final/model.safetensors")).write_bytes(b"damaged")
        assert (await owner.murmura("export first damaged")).code != 0

    play(scenario)


def test_a_host_that_joins_a_finished_pipeline_stores_its_stage():
    async def scenario(world):
        run = short_run(world, WITHOUT_COPIES)
        owner, member = await run.start(a="--stage 0", b="--stage 1")
        await world.until(lambda: owner.progress.finished and member.progress.finished)
        await owner.output(f"export {owner.files}/model")
        await run.join(late := world.node("c"), owner, "--stage 1")
        await trio.sleep(30)
        for node in (owner, member, late):
            await node.kill()
        await owner.output(f"export {owner.files}/again --also c")
        assert weights(owner.files / "again") == weights(owner.files / "model")

    play(scenario)


def test_a_host_that_joins_in_a_later_term_than_the_last_step_exports_the_model():
    async def scenario(world):
        run = short_run(world, WITHOUT_COPIES)
        nodes = owner, _ = await run.start(a="--stage 0", b="--stage 1")
        await world.until(lambda: all(node.progress.finished for node in nodes))
        await owner.output(f"export {owner.files}/model")
        for node in nodes:
            await node.kill()
        for node in nodes:
            node.start()
        await world.until(lambda: any("continues from checkpoints" in line for line in owner.log))
        await run.join(late := world.node("c"), owner, "--stage 1")
        await world.until(lambda: late.progress.finished)
        await trio.sleep(30)
        for node in (*nodes, late):
            await node.kill()
        await late.output(f"export {late.files}/model --also a")
        assert weights(late.files / "model") == weights(owner.files / "model")

    play(scenario)


def test_a_newcomer_says_how_a_finished_pipeline_without_a_quorum_admits_it():
    async def scenario(world):
        run = short_run(world, PIPELINE)
        owner, member = await run.start(a="", b="")
        await world.until(lambda: owner.progress.finished and member.progress.finished)
        await owner.stop()
        await member.kill()
        owner.start()
        await world.until(lambda: owner.progress.finished)
        await owner.output(f"export {owner.files}/model")
        await run.join(late := world.node("c"), owner)
        await trio.sleep(60)
        assert "resume --force" in late.progress.waiting_for
        await owner.output("resume --force")
        await world.until(lambda: late.progress.finished)
        await late.output(f"export {late.files}/model")
        assert weights(late.files / "model") == weights(owner.files / "model")

    play(scenario)


def test_a_member_that_leaves_a_finished_pipeline_outwaits_the_death_of_its_leader():
    """Through a relay, only the slow heartbeats of an idle run reveal the death."""

    async def scenario(world):
        token = Relay(world.internet).token.to_text()
        run = short_run(world, "pipeline")
        nodes = await run.start(a=f"--relay-token {token}", b="", c="")
        await world.until(lambda: all(node.progress.finished for node in nodes))
        await trio.sleep(10)
        leader_id = nodes[0].mode._peer.ledger.leader_peer
        staying, leaving, leader = sorted(nodes, key=lambda n: (n.peer_id == leader_id, n.peer_id))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leaving.output, "leave")
            await trio.sleep(0.1)
            await leader.kill()
        assert leaving.peer_id not in staying.mode._peer.ledger.view
        leader.start()
        await run.join(late := world.node("d"), staying)
        await world.until(lambda: late.progress.finished)

    play(scenario)


def test_a_job_with_a_full_disk_keeps_its_stage_until_there_is_room():
    async def scenario(world):
        flags = {name: job(world.node(name).files / "model") for name in "ab"}
        owner, member = await short_run(world, PIPELINE).start(**flags)
        await world.until(lambda: owner.step == 2)
        world.disks.full.add(owner.state_dir)
        await world.until(lambda: member.exit_code == 0)
        await trio.sleep(30)
        assert owner.is_running
        world.disks.full.clear()
        await world.until(lambda: owner.exit_code == 0, 60)

    play(scenario)


def test_an_older_copy_never_passes_for_the_model_of_a_finished_pipeline():
    async def scenario(world):
        owner, member, _ = await short_run(world, "pipeline").start(a="", b="", c="")
        await world.until(lambda: owner.step == 3)
        world.disks.full.add(member.state_dir)
        await world.until(lambda: owner.progress.finished)
        await member.kill()
        await trio.sleep(15)
        with mock.patch.object(Ending, "annotate", lambda _, live: replace(live, finished=True)):
            export = await owner.murmura("export older")
        assert "not the final model" in export.stderr

    play(scenario)


def test_the_next_run_starts_without_the_other_hosts_of_a_finished_pipeline():
    async def scenario(world):
        owner, member = await short_run(world, PIPELINE).start(a="", b="--follow")
        await world.until(lambda: owner.progress.finished and member.progress.finished)
        await owner.stop()
        await member.stop()
        owner.start()
        await world.until(lambda: owner.progress.finished, 60)
        second = Run(world, KINDS["gossip"], "second")
        await second.write(owner)
        await owner.output(f"team add {second.file}")
        await world.until(lambda: owner.status().get("run", {}).get("name") == "second", 100)

    play(scenario)


def test_after_an_amendment_only_the_new_final_model_replaces_the_export_unasked():
    async def scenario(world):
        owner, path = await finish_jobs(world, "collective")
        first = weights(path)
        await owner.output("amend --rewind 0 --steps 64")
        owner.start()
        await world.until(lambda: owner.step)
        refusal = await owner.murmura(f"export {path}")
        assert "has the complete model of step 16" in refusal.stderr
        assert (refusal.code, weights(path)) == (1, first)
        copy = shutil.copy(path, owner.files / "copy")
        assert json.loads(await owner.output(f"export {copy} --force --json"))["step"] < 16
        await world.until(lambda: owner.exit_code == 0)
        assert weights(path) != first

    play(scenario)


@pytest.mark.parametrize("mode", ["collective", "gossip"])
def test_a_member_that_finished_alone_records_the_teams_model_once_they_meet(mode):
    def recorded(nodes):
        return {node.status()["services"][mode]["final_sha256"] for node in nodes}

    async def scenario(world):
        nodes = await Run(world, KINDS[mode]).start(a="", b="", c="")
        await world.until(lambda: all(node.step > 8 for node in nodes))
        world.internet.partition("c")
        await world.until(lambda: all(node.progress.finished for node in nodes))
        await trio.sleep(5)
        assert len(recorded(nodes) - {None}) == 2
        world.internet.partition()
        await world.until(lambda: len(recorded(nodes)) == 1)
        await nodes[2].kill()
        for node in nodes:
            await node.output(f"export {node.files}/model")
        assert (
            len(
                {model_hash(load_file(node.files / "model")) for node in nodes}
                | recorded(nodes[:1])
            )
            == 1
        )

    play(scenario)


def test_a_job_waits_for_a_host_that_vanished_with_its_stage_of_the_last_step():
    async def scenario(world):
        path = world.node("a").files / "model"
        owner, member = await short_run(world, PIPELINE).start(a=job(path), b="")
        await world.until(lambda: owner.step == 3)
        with mock.patch.object(Uploads, "piece", side_effect=Refusal("busy", "a slow link")):
            await world.until(lambda: owner.step == 4)
            await trio.sleep(3)
            await member.kill()
        await trio.sleep(120)
        assert owner.is_running
        assert not path.exists()
        member.start()
        await world.until(lambda: owner.exit_code == 0)

    play(scenario)


def test_a_stopped_node_exports_another_model_than_the_recorded_one_only_by_force():
    async def scenario(world):
        owner, export = await finish_jobs(world, "collective")
        export.unlink()
        (stored,) = stored_runs(owner.state_dir)
        write_final(stored.folder, stored.spec, replace(stored.final, sha256="0" * 64))
        path = owner.files / "again"
        refusal = await owner.murmura(f"export {path}")
        assert "not the model with which the run finished" in refusal.stderr
        assert not path.exists()
        await owner.output(f"export {path} --force")

    play(scenario)


def test_the_last_member_of_a_finished_pipeline_gets_no_harmful_advice():
    async def scenario(world):
        owner, _ = await finish_jobs(world, PIPELINE)
        owner.start("")
        while not owner.progress.finished:
            assert "--force" not in (owner.progress.waiting_for or "")
            await trio.sleep(1)
        refused = await owner.murmura("leave")
        assert refused.code == 1
        assert "its parts of the model" in refused.stderr
        assert "murmura export" in refused.stderr

    play(scenario)


@pytest.mark.parametrize("mode", ["collective", "gossip"])
def test_a_member_that_is_stopped_just_after_adopting_a_final_model_exports_it(mode):
    async def scenario(world):
        a, b, c = await short_run(world, mode).start(a="", b="", c="")
        await world.until(lambda: c.step > 0)
        world.internet.partition("c")
        await world.until(lambda: all(node.progress.finished for node in (a, b, c)))
        await trio.sleep(5)
        before = {node: node.mode.final_name() for node in (a, b, c)}

        def has_adopted(node):
            return node.mode.progress().finished and node.mode.final_name() != before[node]

        with mock.patch("murmura.node.daemon.training.ending._LOOK_S", 1000):
            await trio.sleep(2)
            world.internet.partition()
            await world.until(lambda: any(map(has_adopted, before)))
            node = next(filter(has_adopted, before))
            assert not node.progress.finished, "its record still names the old model"
            await node.stop()
        assert (await node.murmura("export model")).code == 0

    play(scenario)


def test_a_large_run_keeps_no_optimizer_state_and_can_be_extended(monkeypatch):
    def stored(node, part):
        return sorted(node.state_dir.glob(f"runs/*/checkpoints/{part}/*.safetensors"))

    async def scenario(world):
        owner = world.node("a")
        owner.verb = "train"
        run = Run(world, KINDS["collective"])
        await run.write(owner)
        command = f"{run.write_data(owner)} --context 16 --batch 4 --checkpoints-older-mb 0"
        for tokens in ("8k", "12k"):
            owner.start(f"{command} --tokens {tokens} -o model.safetensors --exit-when-done")
            await world.until(lambda: stored(owner, "own"))
            steps = owner.run.training.steps
            await world.until(lambda: owner.exit_code == 0, 3000)
            assert not stored(owner, "own")
            assert len(stored(owner, "outer")) == 1
            assert exported_step(Path("model.safetensors"), owner_run(owner)) == steps
        assert len(list(owner.state_dir.glob("runs/*"))) == 1

    def owner_run(owner):
        (run,) = stored_runs(owner.state_dir)
        return run.spec

    monkeypatch.setattr("murmura.swarm.collective.mode._LARGE_PARAMETERS", 0)
    play(scenario)
