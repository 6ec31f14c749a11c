"""Ordinary events never damage the experts of a moe run unasked."""

import json
import shutil
from pathlib import Path
from unittest import mock

import pytest
import trio
from safetensors.torch import load_file

from murmura.moe.result.result_store import ResultStore, hash_of
from testkit.validation import byte_model_loss
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

SHORT = {"training.steps": 10, "training.evaluate_every": 10}
MIXTURE = KINDS["moe"].with_keys(SHORT)
FULL = KINDS["moe, full machines"]
BYTES = KINDS["moe, byte model"]
TWO = {"moe.nodes_to_start": 2, "moe.snapshot_every_s": 5, "moe.experts_per_node": 6}
PAIR = KINDS["moe"].with_keys(TWO)
NO_BACKUPS = {"moe.keepers": 0}


def hash_at(path):
    path = Path(path)
    return hash_of(load_file(path / "model.safetensors" if path.is_dir() else path))


async def exported(node, options=""):
    path = node.files / f"export-{trio.current_time():.0f}"
    await node.output(f"export {path} {options}")
    return hash_at(path)


def section(node):
    return node.status().get("services", {}).get("moe", {})


def warnings(node):
    return " ".join(node.progress.warnings)


async def start(world, kind, step=4):
    run = Run(world, kind)
    nodes = await run.start(a="", b="", c="")
    await world.until(lambda: all(node.step >= step for node in nodes))
    return run, nodes


async def finish(world, *nodes):
    await world.until(lambda: all(node.progress.finished for node in nodes), 600)
    assert not world.errors


@pytest.mark.guard
def test_a_member_that_repeats_its_job_alone_keeps_the_final_model():
    async def scenario(world):
        jobs = {name: f"--export {name}-model --exit-when-done" for name in "abc"}
        nodes = await Run(world, MIXTURE).start(**jobs)
        await world.until(lambda: all(node.exit_code == 0 for node in nodes))
        (final,) = {hash_at(f"{node}-model") for node in nodes}
        shutil.rmtree("b-model")
        for node in nodes[:2]:
            node.start()
            await world.until(lambda node=node: node.exit_code == 0, 200)
            assert hash_at(f"{node}-model") == final
        assert await exported(nodes[2]) == final

    play(scenario)


@pytest.mark.parametrize(
    "kind",
    [pytest.param(MIXTURE, marks=pytest.mark.guard), BYTES.with_keys(SHORT | {"moe.recipe": None})],
    ids=["mixture", "bytes without a recipe"],
)
def test_an_outage_after_the_end_changes_no_export(kind):
    async def scenario(world):
        _, nodes = await start(world, kind)
        await finish(world, *nodes)
        final = await exported(nodes[0])
        world.internet.partition("c")
        await trio.sleep(200)
        assert (section(nodes[2])["experts_adopted"], section(nodes[2])["experts_lost"]) == (0, 0)
        world.internet.partition()
        await trio.sleep(40)
        assert {await exported(node) for node in nodes} == {final}

    play(scenario)


@pytest.mark.parametrize("at_once", [pytest.param(False, marks=pytest.mark.guard), True])
def test_two_members_leave_full_machines_and_nothing_is_lost(at_once):
    async def leave(node):
        await node.output("leave")
        await node.stop()
        shutil.rmtree(node.state_dir)

    async def scenario(world):
        run, (a, b, c) = await start(world, FULL.with_keys(SHORT | NO_BACKUPS))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave, b)
            await world.until(lambda: at_once or not b.is_running)
            await leave(c)
        await a.kill()
        a.start()
        nodes = [a, world.node("d"), world.node("e")]
        for node in nodes[1:]:
            await run.join(node, a)
        await finish(world, *nodes)
        assert [(section(n)["experts_created"], warnings(n)) for n in nodes] == [(0, "")] * 3

    play(scenario)


def test_a_node_stays_if_no_member_can_store_its_experts():
    async def scenario(world):
        _, (a, b, c) = await start(world, FULL)
        world.disks.full.update((a.state_dir, b.state_dir))
        refused = await c.murmura("leave")
        assert refused.code == 1
        assert "only this node has the last state of" in refused.stderr
        world.disks.full.clear()
        await finish(world, a, b, c)

    play(scenario)


@pytest.mark.guard
def test_an_owner_that_only_hosts_stores_the_model_and_starts_the_next_run():
    async def scenario(world):
        owner, member, _ = await Run(world, MIXTURE).start(a="--no-train", b="", c="")
        later = Run(world, KINDS["gossip"], "later")
        await later.write(owner)
        await owner.output(f"team add {later.file}")
        await world.until(lambda: owner.status().get("run", {}).get("name") == "later", 400)
        (stored,) = owner.state_dir.glob("runs/*/final")
        assert hash_at(stored) == await exported(member)

    play(scenario)


@pytest.mark.parametrize("kind", [FULL, BYTES], ids=["mixture", "bytes"])
def test_only_a_command_gives_an_expert_up_and_every_member_remembers(kind):
    async def scenario(world):
        run, (a, b, c) = await start(world, kind.with_keys(NO_BACKUPS))
        assert "not waiting" in (await a.murmura("resume --force")).stderr
        await c.kill()
        await run.join(d := world.node("d"), a)
        await trio.sleep(300)
        assert (a.step == a.progress.steps) == (kind is BYTES)
        assert not a.progress.finished
        assert "last held by c" in a.progress.waiting_for
        assert section(d)["experts_created"] == 0
        assert "gave up 2 experts" in await a.output("resume --force")
        await finish(world, a, b, d)
        assert all("restarted from the initial weights" in warnings(node) for node in (a, b, d))
        for node in (b, a, d):
            await node.kill()
        assert "initial weights" in (await b.murmura("export stopped")).stderr
        b.start()
        await finish(world, b)
        assert "initial weights" in (await b.murmura("export running")).stderr

    play(scenario)


async def start_alone(world, kind):
    alone = kind.with_keys(SHORT | {"moe.nodes_to_start": 1, "moe.experts_per_node": 6})
    (node,) = await Run(world, alone).start(a="--checkpoint-every-steps 1")
    await world.until(lambda: node.step >= 4)
    return node


@pytest.mark.parametrize("kind", [FULL, BYTES], ids=["mixture", "bytes"])
def test_a_lone_node_restarts_the_experts_that_it_crashed_too_early_to_save(kind):
    async def scenario(world):
        with mock.patch("murmura.moe.storage.disk._LOOK_S", 1000):
            node = await start_alone(world, kind)
            await node.kill()
        assert not list(node.state_dir.rglob("expert+*"))
        node.start()
        await world.until(lambda: node.progress.finished, 200)
        assert "6 experts" in warnings(node)
        assert "restarted from the initial weights" in warnings(node)

    play(scenario)


def test_a_lone_node_waits_for_an_expert_whose_checkpoints_are_damaged():
    async def scenario(world):
        node = await start_alone(world, FULL)
        await node.kill()
        for manifest in min(node.state_dir.rglob("expert+*")).glob("*.json"):
            manifest.write_text("torn")
        node.start()
        await trio.sleep(300)
        assert "last held by this node" in node.progress.waiting_for
        assert section(node)["experts_created"] == 0

    play(scenario)


def test_an_export_does_not_hang_on_a_host_that_has_just_failed():
    async def scenario(world):
        _, (a, _, c) = await start(world, FULL.with_keys(NO_BACKUPS))
        await c.sleep()
        await trio.sleep(5)
        refused = await a.murmura("export model", 200)
        assert refused.code == 1
        assert "last held by c" in refused.stderr

    play(scenario)


@pytest.mark.parametrize("is_backed_up", [True, False])
def test_the_founder_of_two_trains_on_when_the_other_is_killed(is_backed_up):
    async def scenario(world):
        run = Run(world, PAIR.with_keys({"moe.nodes_to_start": 1, "moe.snapshot_every_s": 30}))
        (a,) = await run.start(a="")
        await world.until(lambda: a.step >= 2)
        await a.stop()
        a.start()
        await world.until(lambda: a.step >= 4)
        await run.join(b := world.node("b"), a)
        await world.until(lambda: section(b).get("experts_taken_over"))
        await trio.sleep(45 if is_backed_up else 0)
        await b.kill()
        await finish(world, a)
        assert section(a)["experts_adopted"] > section(a)["experts_lost"] == 0

    play(scenario)


@pytest.mark.parametrize("kind", [PAIR, BYTES], ids=["mixture", "bytes"])
def test_two_members_that_are_apart_until_the_end_have_one_final_model(kind):
    async def scenario(world):
        a, b = await Run(world, kind.with_keys(TWO)).start(a="", b="")
        await world.until(lambda: a.step >= 6)
        world.internet.partition("b")
        await finish(world, a)
        final = await exported(a)
        await trio.sleep(100)
        assert not b.progress.finished
        world.internet.partition()
        await finish(world, a, b)
        assert await exported(a) == await exported(b) == final

    play(scenario)


@pytest.mark.parametrize("has_backups", [True, False])
def test_a_byte_model_that_outlives_its_founder_reports_the_loss_of_its_export(has_backups):
    async def scenario(world):
        run = Run(world, BYTES.with_keys(TWO if has_backups else TWO | NO_BACKUPS))
        a, b = await run.start(a="", b="")
        await world.until(lambda: b.step >= 6)
        await a.kill()
        await world.until(lambda: b.step == b.progress.steps)
        await trio.sleep(60)
        assert bool(section(b)["experts_adopted"]) == has_backups
        assert "murmura resume --force" in b.progress.waiting_for
        await b.output("resume --force")
        await finish(world, b)
        reported = b.progress.held_out_loss
        await b.output("export model")
        loss = byte_model_loss(Path("model"), run.file, a.files / "first.txt")
        assert reported == pytest.approx(loss, abs=1e-4)

    play(scenario)


def test_a_node_that_waits_for_experts_within_a_step_is_unhealthy():
    async def scenario(world):
        _, (a, b, c) = await start(world, FULL)
        await world.until(lambda: computes_backward(a))
        await c.kill()
        await trio.sleep(150)
        assert all("last held by c" in str(node.status()["unhealthy_reasons"]) for node in (a, b))

    def computes_backward(node):
        tasks = (each.progress for each in node.participation.machine.services.activities())
        return any(task and task.direction == "backward" for task in tasks)

    play(scenario)


def test_without_room_for_the_extended_model_a_stopped_node_exports_the_earlier_one(monkeypatch):
    async def scenario(world):
        _, nodes = await start(world, FULL.with_keys(SHORT | NO_BACKUPS))
        await finish(world, *nodes)
        before = await exported(nodes[1])
        monkeypatch.setattr(ResultStore, "has_room", lambda *_: False)
        await nodes[0].output("amend --steps 14")
        await world.until(lambda: all(node.step == 14 for node in nodes))
        await finish(world, *nodes)
        await nodes[1].kill()
        export = await nodes[1].murmura("export earlier")
        assert "before the last amendment" in export.stderr
        assert "on other machines" in export.stderr
        assert hash_at("earlier") == before

    play(scenario)


def test_the_survivor_of_a_founder_waits_and_can_export_its_backups():
    async def scenario(world):
        b, a = await Run(world, PAIR).start(b="", a="")
        await world.until(lambda: a.step >= 6)
        await b.kill()
        await trio.sleep(200)
        assert "murmura resume --force" in a.progress.waiting_for
        export = await a.murmura("export model")
        assert (export.code, "older backups" in export.stderr) == (0, True)
        await a.output("resume --force")
        await finish(world, a)
        assert (section(a)["experts_adopted"], section(a)["experts_lost"]) == (3, 0)

    play(scenario)


def test_an_older_backup_is_reported_with_the_steps_lost():
    async def scenario(world):
        _, (a, b, c) = await start(world, KINDS["moe"].with_keys({"moe.snapshot_every_s": 40}), 14)
        await c.kill()
        await finish(world, a, b)
        assert warnings(a) == warnings(b)
        assert "continued from an older backup, and lost up to" in warnings(a)
        await b.stop()
        c.start()
        await finish(world, c)
        assert await exported(c) == await exported(a)

    play(scenario)


def test_without_room_for_a_copy_an_export_is_exact_or_fails(monkeypatch):
    monkeypatch.setattr(ResultStore, "has_room", lambda *_: False)

    async def scenario(world):
        _, (a, b, c) = await start(world, FULL.with_keys(SHORT | NO_BACKUPS))
        await finish(world, a, b, c)
        (final,) = {await exported(node) for node in (a, b, c)}
        await c.kill()
        await trio.sleep(200)
        refused = await a.murmura("export partial")
        assert refused.code == 1
        assert not await trio.Path("partial").exists()
        await a.kill()
        await b.kill()
        assert await exported(a, "--also b --also c") == final

    play(scenario)


def test_an_amendment_lets_the_experts_train_again():
    async def scenario(world):
        _, nodes = await start(world, MIXTURE)
        await finish(world, *nodes)
        before = json.loads(await nodes[0].output("export before --json"))
        world.internet.partition("a")
        await nodes[0].output("amend --steps 20")
        await trio.sleep(60)
        assert await exported(nodes[0]) == hash_at("before")
        world.internet.partition()
        await world.until(lambda: all(node.step == 20 for node in nodes))
        await finish(world, *nodes)
        after = json.loads(await nodes[0].output("export after --json"))
        assert after["expert_steps_min"] > before["expert_steps_max"]
        assert (await exported(nodes[1]), warnings(nodes[1])) == (hash_at("after"), "")

    play(scenario)


def test_replacements_repeat_the_advice_of_the_surviving_member():
    async def scenario(world):
        run, (a, b, c) = await start(world, KINDS["moe"].with_keys({"training.steps": 400}), 10)
        await a.kill()
        await b.kill()
        await trio.sleep(5)
        new = [world.node(name) for name in "de"]
        for node in new:
            await run.join(node, c)
        await trio.sleep(120)
        for node in (c, *new):
            assert "resume --force" in node.progress.waiting_for
            assert not any("--new-swarm" in line for line in node.log)

    play(scenario)
