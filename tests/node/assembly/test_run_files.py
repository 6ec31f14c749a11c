"""A node's downloads, when they are deleted and when it is paused."""

import shutil

import pytest
import trio

from murmura.node.assembly.duties import Duties
from murmura.node.assembly.run_files import RunFiles
from murmura.node.run.file_places import with_model_folder
from murmura.swarm.data.shards.directory import sha256_of
from murmura.swarm.files.giving import GivenFiles
from murmura.swarm.hosting.compute import ComputeThread
from tests.node.assembly.test_duties import join, served, start
from tests.node.run.test_full_disk import eventually
from tests.node.test_collective import play
from tests.node.test_huggingface import write_run
from tests.swarm.huggingface.folders import make_folder

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("mode", "stages"), [("collective", 0), ("pipeline", 2)])
def test_downloads_are_restored_and_passed_on_without_training(tmp_path, mode, stages):
    weights = sha256_of(make_folder(tmp_path / "model") / "model.safetensors")
    run_file = write_run(tmp_path, mode, stages=stages)

    async def script(world):
        node = await join(world, await start(world, run=str(run_file), private=True))
        folder, told = node.membership.folder, []
        files = RunFiles(node, with_model_folder(node.run, "", folder), told=told.append)
        async with ComputeThread("hashing") as hashing, trio.open_nursery() as nursery:
            await files.fetch(hashing)
            paths = [folder / "text", *(folder / "model").iterdir()]
            told.clear()
            nursery.start_soon(files.restore, hashing)
            (folder / "model" / "tokenizer.json").unlink()
            await eventually(lambda: all(path.exists() for path in paths))
            (folder / "text").unlink()
            shutil.rmtree(node.paths.state_dir / "models")
            await eventually(lambda: all(path.exists() for path in paths))
            nursery.cancel_scope.cancel()
        assert not told, "the node does not fall back to syncing"

        node.given = GivenFiles()  # as after the restart for a pause
        await world.nursery.start(Duties(node).run)
        for sha256 in node.run.model.sha256, weights, node.run.data.sha256:
            await served(node, sha256)

    play(tmp_path, script)
