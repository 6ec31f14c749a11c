"""A node replaces its damaged caches and downloads when it starts."""

import pytest

from testkit.world.damage import damage, replaceable_files
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


async def check_replaced(world, node, paths):
    """Return the names of the files that are sound again at the end of the run."""
    await node.kill()
    sound = {path: path.read_bytes() for path in paths}
    for path in paths:
        damage(path)
    node.start()
    await world.until(lambda: all(each.progress.finished for each in world.nodes.values()))
    assert not world.errors
    assert not any(each.status()["network"]["faults"] for each in world.nodes.values())
    return {path.name for path in paths if path.exists() and path.read_bytes() == sound[path]}


@pytest.mark.parametrize(
    ("kind", "names"),
    [
        ("pipeline", {"text", "partial.files"}),
        ("moe", {"text", "model.safetensors"}),
        ("collective, preferences", {"text", "initial-adapters", "model.safetensors"}),
        ("gossip, shards", {"validation.safetensors"}),
    ],
)
def test_a_member_continues_although_all_its_downloads_are_damaged(kind, names):
    async def scenario(world):
        _, b, _ = await Run(world, KINDS[kind]).start(a="", b="", c="")
        await world.until(lambda: b.step > 4)
        files = replaceable_files(b)
        caches = {path.name for path in files if path.name.startswith("tokens-")}
        replaced = await check_replaced(world, b, files)
        assert replaced >= {"config.json", "tokenizer.json", "model.files", *names, *caches}

    play(scenario)


def test_the_parameters_of_an_amendment_are_fetched_again():
    async def scenario(world):
        a, b = await Run(world, KINDS["collective"]).start(a="", b="")
        await world.until(lambda: a.progress.finished and b.progress.finished)
        await a.output("amend --rewind best --steps +40")
        await world.until(lambda: b.run and b.run.amendment)
        (path,) = b.state_dir.glob(f"runs/*/amendments/{b.run.start.sha256}*")
        assert await check_replaced(world, b, [path])

    play(scenario)


def test_a_stopped_member_exports_no_damaged_tokenizer():
    async def scenario(world):
        _, b = await Run(world, KINDS["gossip, shards"]).start(a="", b="")
        await world.until(lambda: b.step > 4)
        await b.stop()
        damage(next(b.state_dir.glob("models/*/tokenizer.json")))
        refused = await b.murmura("export model")
        assert refused.code == 1
        assert "downloads the damaged files again when it starts" in refused.stderr
        b.start()
        await world.until(lambda: b.step > 4)
        await b.output("export model")

    play(scenario)


@pytest.mark.parametrize("command", ["export model", "experts --score"])
def test_a_use_of_experts_names_the_damage_of_their_base_model(command):
    async def scenario(world):
        _, b = await Run(world, KINDS["routed"]).start(a="", b="")
        await world.until(lambda: b.progress.finished)
        await b.stop()
        next(b.state_dir.glob("models/*/config.json")).unlink()
        refused = await b.murmura(command)
        assert refused.code == 1
        assert "downloads the damaged files again when it starts" in refused.stderr

    play(scenario)
