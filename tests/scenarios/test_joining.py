"""A machine that joins over a home link never delays the owner's model."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from testkit.world.exports import model_hash
from testkit.world.homes import connect_homes
from testkit.world.kinds import KINDS, Kind, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

STEPS = 64
STEP_S = 6.0
SCALE = 32
TUNING = Kind(
    mode="collective",
    options=f"--model base --all-weights --context 16 --batch 4 --tokens {STEPS * 64}",
    keys={"training.evaluate_every": STEPS},
    base={"hidden_size": 128, "intermediate_size": 512, "initializer_range": 0.02},
    layer_s=0.5,
    speeds=(1.0,),
)
GOSSIP = replace(TUNING, mode="gossip", options=f"{TUNING.options} --mode gossip")
MIXTURE = replace(
    TUNING,
    mode="moe",
    options=TUNING.options.replace("--all-weights", "--mode moe"),
    base={"hidden_size": 128},
)


async def with_friend(world, kind, *, at, slower=1, scale=SCALE):
    """Return the time until the owner has the model over that of the steps alone, and the friend."""
    connect_homes(world, scale=scale)
    run = Run(world, replace(kind, speeds=(1, 1 / slower)))
    owner, friend = map(world.node, "ab")
    await run.found(owner, "--export a-result --exit-when-done")
    await world.until(lambda: owner.step >= at * STEPS)
    friend.verb = "join"
    await run.join(friend, owner, "--model a-files/first-base -o b-result --exit-when-done")
    while not Path("a-result").exists():
        if not friend.progress.samples_trained:
            friend.before_training = world.internet.access["b"].received_bytes
        await trio.sleep(1)
    ratio = trio.current_time() / (STEPS * STEP_S)
    await world.until(lambda: not (owner.is_running or friend.is_running), 3000)
    assert (owner.exit_code, friend.exit_code, world.errors) == (0, 0, [])
    assert model_hash(Path("a-result")) == model_hash(Path("b-result"))
    return ratio, friend


@pytest.mark.guard
def test_a_late_friend_downloads_one_state_and_shortens_the_run():
    async def scenario(world):
        ratio, friend = await with_friend(world, TUNING, at=0.2)
        assert ratio < 0.9
        size = Path("a-files/first-base/model.safetensors").stat().st_size
        assert 1.0 < friend.before_training / (SCALE * size) < 1.5
        assert "Role: " in friend.daemon.stdout + friend.daemon.stderr

    play(scenario)


@pytest.mark.parametrize(
    ("kind", "at", "slower"),
    [(TUNING, 0.0, 16), (TUNING, 0.85, 1), (MIXTURE, 0.2, 1)],
    ids=["slow", "too late", "moe"],
)
def test_a_friend_who_would_not_help_is_a_spare_and_still_gets_the_model(kind, at, slower):
    async def scenario(world):
        ratio, friend = await with_friend(world, kind, at=at, slower=slower, scale=4 * SCALE)
        assert ratio < 1.05
        assert any("this node is a spare" in line for line in friend.log)
        size = Path("a-files/first-base/model.safetensors").stat().st_size
        assert world.internet.access["b"].received_bytes / (4 * SCALE * size) < 1.5

    play(scenario)


def test_a_moe_spare_that_has_collected_the_result_follows_an_extension():
    async def scenario(world):
        connect_homes(world, scale=4 * SCALE)
        run = Run(world, MIXTURE.with_keys({"training.tokens": None, "training.steps": 12}))
        owner, friend = map(world.node, "ab")
        await run.found(owner)
        await run.join(friend, owner, "--model a-files/first-base")
        await world.until(lambda: owner.progress.finished and friend.progress.finished, 3000)
        assert any("this node is a spare" in line for line in friend.log)
        await owner.output("amend --steps 24")
        steps, roles = set(), set()

        def has_finished():
            if friend.progress.steps == 24:
                steps.add(friend.step)
                roles.add(friend.progress.role)
            return all(node.progress.finished and node.step == 24 for node in (owner, friend))

        await world.until(has_finished)
        assert min(steps) >= 12
        assert roles <= {"standby", "0 experts"}
        for node in (owner, friend):
            await node.output(f"export {node.name}-result")
        assert model_hash(Path("a-result")) == model_hash(Path("b-result"))
        assert not world.errors

    play(scenario)


def test_join_forecasts_the_rest_of_the_amended_run():
    async def scenario(world):
        run = Run(world, TUNING)
        owner, friend = map(world.node, "ab")
        await run.found(owner)
        await world.until(lambda: owner.step >= 2)
        await owner.output("amend --steps 4321")
        await world.until(lambda: owner.step >= 5)
        friend.verb = "join"
        await run.join(friend, owner, "--model a-files/first-base")
        await world.until(lambda: friend.progress.samples_trained)
        said = friend.daemon.stdout + friend.daemon.stderr
        assert "for 4,321 steps" in said
        assert re.search(r"left after step [5-9]\b", said)

    play(scenario)


def test_a_slow_gossip_member_follows_the_owner_to_the_end():
    async def scenario(world):
        ratio, _ = await with_friend(world, GOSSIP, at=0.2, slower=8, scale=1)
        assert ratio < 1.1

    play(scenario)


@pytest.mark.parametrize("away_s", [10, pytest.param(20, marks=pytest.mark.guard), 30])
def test_an_owners_repeat_does_not_replace_the_model_of_a_friend_that_it_cannot_dial(away_s):
    async def scenario(world):
        kind = replace(KINDS["collective"], layer_s=0.047, speeds=(1,))
        run = Run(world, kind.with_keys({"training.steps": 48, "collective.peers_to_start": 2}))
        owner, friend = map(world.node, "ab")
        friend.verb = "join"
        await run.found(owner, "--export a-result --exit-when-done")
        await run.join(friend, owner, "-o b-result --exit-when-done")
        while min(owner.step, friend.step) <= 5:  # noqa: ASYNC110 - polls
            await trio.sleep(0.1)
        await owner.stop()
        await world.until(Path("b-result").exists)
        theirs = model_hash(Path("b-result"))
        (addresses,) = owner.state_dir.glob("runs/*/peers.msgpack")
        addresses.unlink()
        await trio.sleep(away_s)
        owner.start()
        await world.until(lambda: not owner.is_running)
        assert model_hash(Path("a-result")) == model_hash(Path("b-result")) == theirs

    play(scenario)
