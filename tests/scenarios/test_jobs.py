"""A job whose node has finished apart ends up with the members' model."""

import pytest

from testkit.world.exports import model_hash
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("mode", "is_repeated"), [("gossip", True), ("gossip", False), ("collective", True)]
)
def test_its_export_is_replaced_once_they_meet(mode, is_repeated):
    async def scenario(world):
        paths = {name: world.node(name).files / "model" for name in "abc"}
        run = Run(world, KINDS[mode].with_keys({"training.steps": 32}))
        *_, loner = await run.start(**{name: f"--export {path}" for name, path in paths.items()})

        def models():
            return set(map(model_hash, paths.values()))

        await world.until(lambda: loner.step >= 16)
        world.internet.partition(loner.name)
        await world.until(lambda: all(path.exists() for path in paths.values()))
        assert len(models()) == 2
        if is_repeated:
            await loner.stop()
            loner.start(f"{loner.line} --exit-when-done")
        world.internet.partition()
        await world.until(lambda: len(models()) == 1, 200)
        await world.until(lambda: not is_repeated or loner.exit_code == 0, 30)

    play(scenario)


def test_a_path_with_a_final_slash_becomes_a_directory():
    async def scenario(world):
        paths = {name: world.node(name).files / "model" for name in "abc"}
        files = [path / "model.safetensors" for path in paths.values()]
        run = Run(world, KINDS["collective"].with_keys({"training.steps": 32}))
        first, *_ = await run.start(**{name: f"--export {path}/" for name, path in paths.items()})
        await world.until(lambda: all(file.exists() for file in files))
        for _ in range(2):
            await first.output(f"export {first.files}/copy/")
        assert set(map(model_hash, files)) == {model_hash(first.files / "copy/model.safetensors")}

    play(scenario)
