"""A restart for a pause loses nothing on a full disk."""

from pathlib import Path

import pytest
import trio

from murmura.node.daemon.assembly.daemon import serve
from murmura.node.daemon.monitoring.status import unhealthy_reasons
from murmura.node.daemon.training.building import build_services
from murmura.node.errors import LostError
from murmura.node.machine.lifecycle import pausing
from testkit import virtual_time
from testkit.node.nodes import make_startup
from testkit.node.run.checkpointing import eventually
from testkit.patience import PATIENCE_S
from testkit.world.disk import Disks
from tests.node.assembly.stand_ins import Recorder, memory_network
from tests.node.text_runs import write_run

pytestmark = pytest.mark.slow

TABLES = {"pipeline": "[pipeline]\nstages = 1\n", "moe": "[moe]\ngrid = [2]\nhidden = 8\n"}


def play(folder, script, mode="collective"):
    """Run a daemon beside `script(node, full)` until it leaves. Return it, and whether it restarts."""
    path = Path(write_run(folder))
    text = path.read_text().replace('"collective"', f'"{mode}"').replace("batch = 2\n", "")
    path.write_text(text.replace("\nsteps = 3", "\nsteps = 100000") + TABLES.get(mode, ""))
    startup = make_startup(folder / "node", run=str(path), threads=1, nice=0, notices="off")
    disks = Disks()
    nodes = []

    def build(node):
        nodes.append(node)
        return build_services(node)

    async def act():
        await eventually(lambda: nodes)
        await script(nodes[0], disks.full)

    async def main():
        with trio.fail_after(PATIENCE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(act)
                return await serve(
                    startup, connect=memory_network, build_services=build, supervisor=Recorder()
                )

    with disks.installed():
        restarts = virtual_time.run(main)
    return nodes[0], restarts


async def pause_in_training(node, full):
    await eventually(lambda: (node.progress().step or 0) > 3)
    full.add(node.machine.paths.state_dir)
    node.machine.pausing.pause(None)
    await eventually(lambda: node.machine.lifecycle.delay)


@pytest.mark.parametrize(
    "mode", [pytest.param("collective", marks=pytest.mark.guard), "gossip", "pipeline", "moe"]
)
def test_a_pause_stops_training_and_completes_once_there_is_room(tmp_path, mode):
    async def script(node, full):
        await pause_in_training(node, full)
        step = node.progress().step
        await trio.sleep(10)
        assert node.progress().step == step
        assert "keeps its model in memory" in unhealthy_reasons(node)[0]
        full.clear()
        await node.machine.released.wait()
        assert max(found.manifest.version for found in await node.checkpoints.scan()) >= step

    node, restarts = play(tmp_path, script, mode)
    assert restarts
    assert not node.checkpoints.unsaved
    assert (node.machine.paths.state_dir / pausing.FILE).exists()


def test_a_stop_ends_the_wait_and_reports_the_loss(tmp_path):
    async def script(node, full):
        await pause_in_training(node, full)
        node.machine.lifecycle.drain("SIGTERM")

    with pytest.RaisesGroup(pytest.RaisesExc(LostError, match="No space")):
        play(tmp_path, script)


def test_a_stop_uses_the_room_that_has_just_been_freed(tmp_path):
    async def script(node, full):
        await pause_in_training(node, full)
        full.clear()
        node.machine.lifecycle.drain("SIGTERM")

    node, restarts = play(tmp_path, script)
    assert not restarts
    assert node.checkpoints.status()["version"] > 3


def test_a_node_that_was_loading_does_not_train_while_it_waits(tmp_path, monkeypatch):
    loading, loaded = trio.Event(), trio.Event()

    async def fetch(files, codec):
        loading.set()
        await loaded.wait()

    monkeypatch.setattr("murmura.node.daemon.files.run_files.RunFiles.fetch", fetch)

    async def script(node, full):
        await loading.wait()
        full.add(node.machine.paths.state_dir)
        node.machine.pausing.pause(None)
        await eventually(lambda: node.machine.lifecycle.delay)
        loaded.set()
        await trio.sleep(10)
        assert not node.progress().in_run
        full.clear()

    _, restarts = play(tmp_path, script)
    assert restarts
