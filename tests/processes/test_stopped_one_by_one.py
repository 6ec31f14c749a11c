"""A pipeline whose nodes are stopped one after the other goes on when they are back, at the step at which it stood."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from murmura.node.machine.host.identity import Identity
from testkit.processes.links import Links, open_links
from testkit.processes.swarm import ProcessSwarm, pipeline, process_swarm

pytestmark = [pytest.mark.process, pytest.mark.guard]

NAMES = ("first", "second", "third")


@pytest.fixture
def links() -> Iterator[Links]:
    with open_links() as opened:
        yield opened


def start(swarm: ProcessSwarm, links: Links, name: str) -> None:
    """Start a node with the command line that it always has. No checkpoint is due in its time: only the last is written."""
    flags = ["--run", str(swarm.run_file), "--public", "--drain-s", "12"]
    for other in NAMES:
        folder = swarm.folder / other
        folder.mkdir(mode=0o700, exist_ok=True)
        peer = Identity.load_or_create(folder / "identity.key").peer_id
        flags += ["--bootstrap", f"{links.flags_for(other)[1]}/p2p/{peer}"]
    links.attach(name, swarm.launch(name, *flags, *links.flags_for(name)))


def stop(swarm: ProcessSwarm, name: str) -> None:
    """Press Ctrl-C, and wait until the node has ended."""
    node = swarm.nodes[name]
    node.family()
    node.process.send_signal(signal.SIGINT)
    swarm.wait(lambda: node.process.poll() is not None)
    assert node.process.returncode == 0


def test_three_nodes_of_one_stage_each_that_leave_one_by_one_go_on_where_they_stood(
    links: Links, tmp_path_factory: pytest.TempPathFactory
) -> None:
    with process_swarm(tmp_path_factory.mktemp("evening"), stages=3, replicas=1) as swarm:
        for name in NAMES:
            start(swarm, links, name)
        swarm.wait_whole()
        assert sorted(pipeline(node)["stage"] for node in swarm.living()) == [0, 1, 2]
        for name in ("second", "first", "third"):
            stop(swarm, name)
        stood_at = {max(record.step for record in swarm.records(swarm.nodes[n])) for n in NAMES}
        assert len(stood_at) == 1, "nobody lacks a step that another one has"
        for name in ("third", "second", "first"):
            start(swarm, links, name)
        swarm.wait_whole()
        begun = next(r for r in swarm.records(swarm.nodes["first"]) if r.epoch == 1)
        assert begun.step == stood_at.pop()
        assert len(begun.members) == len(NAMES)
