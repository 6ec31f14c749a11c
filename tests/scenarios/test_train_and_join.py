"""`murmura train` and `murmura join` on simulated machines."""

import shutil
import time
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import trio

from murmura.node import exit_codes
from murmura.node.commands.cli.lending import Offer
from murmura.node.modes import MODES
from murmura.node.stored.exports.destination import exported_run
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

OPTIONS = {
    "collective": "--model base --members 2 --context 16 --batch 4 --tokens 2k",
    "gossip": "--model base --mode gossip --members 2 --context 16 --batch 4 --tokens 2k",
    "pipeline": "--model base --lora 2 --stages 2 --context 16 --batch 2 --tokens 600",
    "moe": "--model base --mode moe --members 2 --context 16 --batch 6 --tokens 2k",
    "routed": "--model base --lora 2 --experts --batch 1 --no-rehearse --epochs 2",
}


async def training(world, mode):
    """Return the owner, which has started, a friend, and a function that starts the friend."""
    run = Run(world, KINDS[mode if KINDS[mode].base else "pipeline, all weights"])
    owner, friend = world.node("a"), world.node("b")
    owner.verb, friend.verb = "train", "join"
    await run.write(owner)
    owner.layer_s = run.kind.layer_s
    options = OPTIONS[mode].replace(" base", f" {owner.files}/first-base")
    owner.start(f"{run.write_data(owner)} {options} --name first --exit-when-done")
    return owner, friend, lambda flags="": run.join(friend, owner, flags)


def weights(path):
    return [file.read_bytes() for file in sorted(Path(path).rglob("*.safetensors"))]


@pytest.mark.parametrize("mode", MODES)
def test_the_job_survives_a_pause_a_full_disk_an_amendment_and_a_stop(mode):
    async def scenario(world):
        owner, friend, join = await training(world, mode)
        await join("-o copy --exit-when-done")
        await world.until(lambda: owner.step > 1 and friend.progress.in_run)
        run = owner.run
        assert owner.participation.membership.run_key
        assert "murmura1" not in owner.daemon.stdout
        assert ("murmura join YOUR_DATA INVITE" in owner.daemon.stdout) == run.has_own_data
        assert "Memory: about" in friend.daemon.stdout
        assert ("a faster link may use more" in friend.daemon.stdout) == (mode != "routed")
        await owner.output(f"amend --steps {2 * run.training.steps}")
        await world.until(lambda: all(n.run and n.run.amendment for n in (owner, friend)))
        for node in (owner, friend):
            await node.output("pause")
            await world.until(lambda node=node: node.is_paused and not node.progress.in_run)
        for node in (owner, friend):
            await node.stop()
            assert node.exit_code == exit_codes.FAILED
            assert "the same command resumes" in node.daemon.stderr
            node.start()
            await world.until(lambda node=node: node.is_paused)
            assert node.daemon.stdout.startswith("Resuming the run first")
        for node in (owner, friend):
            await node.output("resume")
        world.disks.full.add(owner.state_dir)
        await world.within(20, lambda: False)
        world.disks.full.clear()

        await world.until(lambda: not (owner.is_running or friend.is_running), 3000)
        assert owner.exit_code == friend.exit_code == 0, (owner.daemon, friend.daemon)
        assert "Saved: first-tuned" in owner.daemon.stdout
        assert exported_run(Path("first-tuned")) == run.run_id
        assert weights("first-tuned") == weights("copy") != []
        owner.start()
        await world.until(lambda: owner.exit_code == 0)
        assert "has finished already" in owner.daemon.stdout

    play(scenario)


@pytest.mark.parametrize("kind", ["collective", "pipeline, replicas", "gossip, own data"])
def test_an_earlier_invite_leads_to_the_teams_present_run_with_consent(kind):
    async def scenario(world):
        (owner,) = await Run(world, KINDS["gossip"]).start(a="")
        invite = await owner.invite()
        undecided, lender = world.node("b"), world.node("c")
        if kind != "collective":  # the next run has other files
            await owner.output(
                f"amend --allowlist --allow {undecided.peer_id} --allow {lender.peer_id}"
            )
        second = Run(world, KINDS[kind], "second")
        await second.write(owner)
        await owner.output(f"team add {second.file} --now")
        await world.until(lambda: owner.run and owner.run.name == "second")

        undecided.verb = lender.verb = "join"
        undecided.start(invite)
        await world.until(lambda: undecided.exit_code == exit_codes.CONFIG, 60)
        assert "moved on to the run second" in undecided.daemon.stderr
        assert not any(undecided.state_dir.glob("runs/*"))
        for node in undecided, lender:
            second.start_node(node, f"{invite} --follow")  # with data, if the run needs any
            await world.until(lambda node=node: node.run and node.run.name == "second", 60)
            assert node.daemon.stdout.count("moved on to the run second") == 1
            assert not any("for the team's next run" in line for line in node.log)
        if lender.run.has_own_data:
            assert "needs data" in lender.participation.skip_reason
        else:
            await world.until(lambda: lender.step)
        await lender.stop()
        lender.start()
        await world.until(lambda: lender.run and lender.run.name == "second", 60)
        assert "Resuming the run second" in lender.daemon.stdout
        assert not lender.participation.machine.config.data

    play(scenario)


def lacking(package):
    return mock.patch(
        "murmura.swarm.runtime.extras.importlib",
        **{"util.find_spec": lambda name: None if name == package else name},
    )


def has_weights(node):
    return any(node.state_dir.rglob("*.safetensors*"))


@pytest.mark.guard
def test_a_machine_that_cannot_train_is_refused_before_the_download():
    async def scenario(world):
        owner, friend, join = await training(world, "pipeline")
        await world.until(lambda: owner.progress.in_run)

        async def refusal(flags=""):
            await join(flags)
            await world.until(lambda: not friend.is_running)
            assert friend.exit_code == exit_codes.CONFIG
            assert not has_weights(friend)
            assert not list(friend.state_dir.glob("runs/*"))
            return friend.daemon.stderr

        with lacking("peft"):
            assert "pip install 'murmura[huggingface]'" in await refusal()
        with mock.patch.object(shutil, "disk_usage", return_value=mock.Mock(free=1000)):
            assert "of disk space" in await refusal()
        with mock.patch(
            "murmura.node.stored.forecast.memory.total_memory_bytes", return_value=1000
        ):
            assert "needs at least" in await refusal()
        with mock.patch("murmura.node.stored.run.model_store.missing_bytes", return_value=10**10):
            assert "--fetch-max-mb" in await refusal("--fetch-max-mb 100")
        await join()
        await world.until(lambda: friend.step)
        assert has_weights(friend)

    play(scenario)


@pytest.mark.parametrize("verb", ["join", "run"])
@pytest.mark.parametrize("lack", ["peft", "limit"])
def test_a_follower_skips_the_run_and_the_owner_learns_why(verb, lack):
    async def scenario(world):
        owner, friend, join = await training(world, "pipeline")
        await world.until(lambda: owner.progress.in_run)
        friend.verb = verb
        if lack == "peft":
            lacking("peft").start()
        await join("--follow --fetch-max-mb 1")
        await world.until(lambda: "b reports: skipping this run" in owner.daemon.stdout)
        assert lack in friend.participation.skip_reason
        assert friend.status()["healthy"]

    play(scenario)


@pytest.mark.guard
def test_a_join_that_is_killed_during_its_questions_asks_them_again():
    async def scenario(world):
        (owner,) = await Run(world, KINDS["gossip"]).start(a="")
        friend = world.node("b")
        friend.verb = "join"
        ask = mock.patch.object(Offer, "settled", side_effect=lambda _: time.sleep(1e6)).start()
        for attempt in 1, 2:
            friend.start(await owner.invite())
            await world.until(lambda attempt=attempt: ask.call_count == attempt, 60)
            await friend.kill()
        assert "no run to take part in" in (await friend.murmura("run")).stderr

    play(scenario)


def test_a_follower_without_bitsandbytes_downloads_no_weights_of_a_4_bit_pipeline():
    async def scenario(world):
        kind = KINDS["pipeline, replicas"]
        run = Run(world, replace(kind, options=f"{kind.options} --base-bits 4"))
        (owner,) = await run.start(a="")
        await world.until(lambda: owner.progress.in_run)
        with lacking("bitsandbytes"):
            await run.join(friend := world.node("b"), owner, "--follow")
            await trio.sleep(60)
        assert not has_weights(friend)
        assert "bitsandbytes" in friend.participation.skip_reason

    pytest.importorskip("bitsandbytes")
    play(scenario)


def test_join_succeeds_when_its_node_has_left():
    async def scenario(world):
        owner, friend, join = await training(world, "collective")
        await join("--exit-when-done")
        await world.until(lambda: owner.step > 1 and friend.progress.in_run)
        await friend.output("leave")
        await world.until(lambda: not friend.is_running)
        assert friend.exit_code == 0
        assert "resumes the run" not in friend.daemon.stderr

    play(scenario)
