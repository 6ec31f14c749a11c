"""A run knows its base model and its data by their hashes, so they may be renamed."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from murmura.node import exit_codes
from testkit.swarm.huggingface.families import write_family
from testkit.world.exports import model_hash
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = [pytest.mark.slow, pytest.mark.guard]

TUNING = replace(
    KINDS["pipeline"],
    mode="collective",
    options="--model base --lora 2 --context 16 --batch 2",
    base={"num_hidden_layers": 1},
).with_keys({"training.steps": 8})


async def finished_owner(world):
    (owner,) = await Run(world, TUNING).start(a="--export a-files/tuned --exit-when-done")
    await world.until(lambda: owner.exit_code == 0)
    await owner.output("export before --merged")
    return owner


async def assert_exports_the_same(owner, options=""):
    await owner.output(f"export after --merged {options}")
    assert model_hash(Path("after")) == model_hash(Path("before"))
    shutil.rmtree("after")


def test_a_run_is_used_and_extended_after_its_folder_and_its_base_are_renamed():
    async def scenario(world):
        owner = await finished_owner(world)
        owner.files.rename("project")
        await assert_exports_the_same(owner)
        write_family("smollm2", Path("project/another"), num_hidden_layers=2)
        Path("project/first-base").rename("project/renamed")
        await owner.output("chat project/tuned")
        await assert_exports_the_same(owner)
        await owner.output("amend --steps +4")
        owner.start("--export extended --exit-when-done")
        await world.until(lambda: not owner.is_running)
        assert owner.exit_code == 0, owner.daemon
        assert model_hash(Path("extended")) != model_hash(Path("project/tuned"))

    play(scenario)


def test_a_base_that_cannot_be_found_is_named_once_and_verified():
    async def scenario(world):
        owner = await finished_owner(world)
        Path("far/away").mkdir(parents=True)
        Path("a-files/first-base").rename("far/away/base")
        write_family("smollm2", Path("a-files/another"), num_hidden_layers=2)
        refusal = await owner.murmura("export after --merged")
        assert refusal.code == exit_codes.CONFIG
        assert "a-files/first-base" in refusal.stderr
        assert "--model DIR" in refusal.stderr
        assert (await owner.murmura("export after --model a-files/another")).code != 0
        await assert_exports_the_same(owner, "--model far/away/base")
        await assert_exports_the_same(owner)

    play(scenario)
