"""A member that finishes while the owner is away keeps the model for it."""

import os
import time
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from murmura.node import exit_codes
from murmura.node.daemon.completion import receipts
from murmura.node.daemon.completion.receipts import DELIVERY
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.paths import default_state_dir
from murmura.protocols.member.delivery import Receipt, claim
from murmura.swarm.runtime.calls import CallError, CallTimeoutError
from murmura.swarm.runtime.calls.rpc import Rpc
from testkit.world.exports import model_hash
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

JOB = "--exit-when-done"
SHORT = replace(KINDS["collective"], layer_s=1.0).with_keys({"training.steps": 24})


async def finish_without_owner(world, kind=SHORT, friends="b", flags=JOB):
    run = Run(world, kind)
    owner, *others = map(world.node, f"a{friends}")
    await run.found(owner, f"--export a-result {JOB}")
    for node in others:
        node.verb = "join"
        output = f"-o {node}-result" if JOB in flags else ""
        await run.join(node, owner, f"{output} {flags}")
    await world.until(lambda: all(node.step > 1 for node in (owner, *others)))
    await owner.stop()
    assert "the same command resumes" in owner.daemon.stderr
    await world.until(lambda: all(node.is_resting for node in others), 400)
    await trio.sleep(5)
    assert not any(node.mode or said(node, "unhealthy: isolated") for node in others)
    return owner, *others


async def ends(world, *nodes, code=0):
    assert await world.within(300, lambda: not any(node.is_running for node in nodes))
    assert [node.exit_code for node in nodes] == [code] * len(nodes), world.describe()
    assert not world.errors


def said(node, text):
    return any(text in line for line in node.log)


@pytest.mark.parametrize("name", ["gossip", "pipeline, replicas", "moe", "routed"])
def test_the_owner_gets_the_members_model(name):
    async def scenario(world):
        owner, *friends = await finish_without_owner(world, KINDS[name], "bc")
        theirs = model_hash(Path("b-result"))
        owner.start()
        await ends(world, owner, *friends)
        assert model_hash(Path("a-result")) == model_hash(Path("b-result"))
        assert name == "routed" or model_hash(Path("a-result")) == theirs

    play(scenario)


@pytest.mark.guard
def test_an_owner_that_stops_before_its_next_look_is_known_to_a_new_member(monkeypatch):
    async def scenario(world):
        await finish_without_owner(world)

    monkeypatch.setattr(receipts, "_LOOK_S", 1e6)
    play(scenario)


@pytest.mark.guard
def test_an_owner_that_is_killed_is_known_to_a_member_that_was_slow_to_start(monkeypatch):
    async def scenario(world):
        answers_from_s = trio.current_time() + 130
        ask = Rpc.ask

        async def refused_at_first(rpc, caller, peer, *arguments, **options):
            if rpc is DELIVERY and trio.current_time() < answers_from_s:
                raise CallTimeoutError(peer, "delivery", 1.0)
            return await ask(rpc, caller, peer, *arguments, **options)

        monkeypatch.setattr(Rpc, "ask", refused_at_first)
        run = Run(world, SHORT.with_keys({"training.steps": 120}))
        owner, friend = map(world.node, "ab")
        await run.found(owner, JOB)
        friend.verb = "join"
        await run.join(friend, owner, JOB)
        await trio.sleep_until(answers_from_s + 5)
        assert 0 < friend.step < 120
        await owner.kill()
        await world.until(lambda: friend.is_resting or not friend.is_running, 900)
        assert friend.is_resting, world.describe()

    play(scenario)


def test_a_resting_member_finds_an_owner_that_cannot_dial_it():
    async def scenario(world):
        owner, friend = await finish_without_owner(world)
        theirs = model_hash(Path("b-result"))
        for addresses in owner.state_dir.glob("runs/*/peers.msgpack"):
            addresses.unlink()
        await trio.sleep(60)
        owner.start()
        await ends(world, owner, friend)
        assert model_hash(Path("a-result")) == theirs

    play(scenario)


@pytest.mark.guard
def test_an_unattended_member_gives_up_and_delivers_later_outside_its_hours():
    async def scenario(world):
        owner, friend = await finish_without_owner(world, flags=f"{JOB} --finish-wait-s 100")
        theirs = model_hash(Path("b-result"))
        assert "checkpoint saved at step" in owner.daemon.stderr
        assert said(friend, "idle and online for 1 min 40 s")
        assert "[############] 24/24, paused: keeping" in friend.daemon.stdout
        await ends(world, friend, code=exit_codes.TRY_AGAIN)
        assert "the model has not reached a (the run's owner)" in friend.daemon.stderr

        owner.layer_s *= 4
        owner.start()
        await trio.sleep(70)
        assert owner.status()["healthy"]
        assert "may have trained further" in " ".join((await owner.output("status")).split())
        assert "b (last contact" in await owner.output("status")

        hour = time.localtime(owner.participation.machine.clock.unix_s()).tm_hour
        await friend.output(
            f"config set schedule_hours {(hour + 6) % 24:02}:00-{(hour + 7) % 24:02}:00"
        )
        friend.start()
        await ends(world, owner, friend)
        assert said(friend, "The model has reached a")
        assert model_hash(Path("a-result")) == theirs

    play(scenario)


def test_a_follower_waits_without_a_limit_and_trains_an_extension():
    async def scenario(world):
        flags = "--follow --deliver --finish-wait-s 10"
        owner, friend = await finish_without_owner(world, flags=flags)
        await trio.sleep(120)
        assert friend.is_resting, world.describe()
        await friend.output("export b-result")
        await owner.output("amend --rewind 1 --steps +16")
        owner.start()
        await world.until(lambda: friend.progress.samples_trained)
        await ends(world, owner)
        await trio.sleep(30)
        assert (friend.step, friend.progress.finished) == (40, True)

    play(scenario)


def test_a_resting_member_stops_cleanly_and_writes_another_output():
    async def scenario(world):
        _, friend = await finish_without_owner(world)
        await friend.stop()
        assert friend.exit_code == exit_codes.TRY_AGAIN
        friend.start(friend.line.replace("b-result", "other"))
        await world.until(lambda: "Saved: other" in friend.daemon.stdout)
        assert model_hash(Path("other")) == model_hash(Path("b-result"))

    play(scenario)


def test_a_member_cannot_give_the_owners_receipt():
    async def scenario(world):
        owner, friend, liar = await finish_without_owner(world, friends="bc")
        run = friend.run.run_id
        key = Identity.load(default_state_dir(os.environ) / "owner.key")
        replayed = key.sign(claim(run, owner.peer_id))
        forged = liar.participation.machine.signer.sign(claim(run, liar.peer_id))
        for proof in (replayed, forged):
            receipt = Receipt(proof=proof, has_left=True)
            with pytest.raises(CallError, match="owner key"):
                await DELIVERY.ask(liar.participation.caller, friend.peer_id, receipt)
        await trio.sleep(30)
        assert friend.is_resting, world.describe()

    play(scenario)


@pytest.mark.parametrize("leaves", [False, True])
def test_nobody_waits_for_an_owner_that_has_the_model_or_has_left(leaves):
    async def scenario(world):
        owner, friend = await Run(world, SHORT).start(a=JOB, b=f"{JOB} --deliver")
        if leaves:
            await world.until(lambda: friend.step > 1)
            await owner.output("leave")
        await ends(world, friend)
        assert not said(friend, "the run's owner")

    play(scenario)
