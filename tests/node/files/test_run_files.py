"""A node's downloads, when they are deleted and when it is paused."""

import shutil

import pytest
import trio

from murmura.node.daemon.files.duties import Duties
from murmura.node.daemon.files.run_end import RunEnd
from murmura.node.daemon.files.run_files import RunFiles
from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.checksums import sha256_of
from testkit.node.collective_runs import play
from testkit.node.pretrained_runs import write_run
from testkit.node.run.checkpointing import eventually
from testkit.swarm.huggingface.folders import make_folder
from tests.node.files.members import join, served, start

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("mode", "stages"), [("collective", 0), ("pipeline", 2)])
def test_downloads_are_restored_and_passed_on_without_training(tmp_path, mode, stages):
    weights = sha256_of(make_folder(tmp_path / "model") / "model.safetensors")
    run_file = write_run(tmp_path, mode, stages=stages)

    async def script(world):
        node = await join(world, await start(world, run=str(run_file), private=True))
        folder, told = node.membership.folder, []
        end = RunEnd(node.transfers, node.checkpoints, node.run)
        files = RunFiles(node.transfers, node.local_run(), end, told=told.append)
        async with ComputeThread("hashing") as hashing, trio.open_nursery() as nursery:
            await files.fetch(hashing)
            paths = [folder / "text", *(folder / "model").iterdir()]
            told.clear()
            nursery.start_soon(files.restore, hashing)
            (folder / "model" / "tokenizer.json").unlink()
            await eventually(lambda: all(path.exists() for path in paths))
            (folder / "text").unlink()
            shutil.rmtree(node.machine.paths.state_dir / "models")
            await eventually(lambda: all(path.exists() for path in paths))
            nursery.cancel_scope.cancel()
        assert not told, "the node does not fall back to syncing"

        node.transfers.given = GivenFiles()  # as after the restart for a pause
        await world.nursery.start(Duties(node.transfers).run)
        for sha256 in node.run.model.sha256, weights, node.run.data.sha256:
            await served(node, sha256)

    play(tmp_path, script)
