"""What a lender has stored for a private run does not reach the members of another."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

TUNING = replace(
    KINDS["pipeline"].with_keys({"training.steps": 4}),
    mode="collective",
    options="--model base --context 16 --batch 2",
    base={"num_hidden_layers": 1},
    layer_s=0.2,
)


async def after_a_private_run(world, flags=""):
    """Return the owner, a lender, and the text of a run file with another name."""
    run = Run(world, TUNING)
    owner, lender = await run.start(a="", b=flags)
    await world.until(lambda: lender.progress.finished)
    return owner, lender, run.file.read_text().replace('"first"', '"other"')


async def lend_to_a_stranger(world, text):
    for node in world.nodes.values():
        await node.stop()
    Path("other.toml").write_text(text)
    stranger = world.node("c")
    stranger.start("--run other.toml")
    world.node("b").start(f"--join {await stranger.invite()}")
    await trio.sleep(30)
    return stranger


async def consent(lender):
    await lender.stop()
    lender.start(f"{lender.line} --run other.toml")


@pytest.mark.guard
def test_a_base_model_is_withheld_until_the_lender_consents():
    async def scenario(world):
        _, lender, text = await after_a_private_run(world)
        stranger = await lend_to_a_stranger(world, re.sub(r"(?m)^folder = .*", "", text))
        assert lender.run.name == "other"
        assert not list(stranger.state_dir.rglob("model.safetensors"))
        await consent(lender)
        await world.until(lambda: list(stranger.state_dir.rglob("model.safetensors")), 60)

    play(scenario)


def test_a_checkpoint_is_withheld_until_the_lender_consents():
    async def scenario(world):
        _, lender, text = await after_a_private_run(world)
        table = re.search(r"(?m)^\[start\].*\n(.+\n){3}", await lender.output("checkpoints list"))
        longer = text.replace("\nsteps = 4", "\nsteps = 8")
        stranger = await lend_to_a_stranger(world, f"{longer}\n{table[0]}")
        assert not list(stranger.state_dir.glob("runs/*/start/*/*"))
        assert any("withholds" in line for line in lender.log)
        await consent(lender)
        await world.until(lambda: list(stranger.state_dir.glob("runs/*/start/*/*")), 120)

    play(scenario)


def test_an_invite_to_the_same_run_needs_its_key():
    async def scenario(world):
        _, lender, _ = await after_a_private_run(world)
        await lend_to_a_stranger(world, Path("first.toml").read_text())
        assert lender.exit_code
        assert "does not have its key" in lender.daemon.stderr

    play(scenario)


def test_a_team_downloads_its_model_once():
    async def scenario(world):
        owner, lender, text = await after_a_private_run(world, "--follow")
        Path("other.toml").write_text(text)
        await owner.output("team add other.toml")
        await world.until(lambda: lender.run and lender.run.name == "other" and lender.step)
        assert sum("fetched the run's model" in line for line in lender.log) == 1

    play(scenario)
