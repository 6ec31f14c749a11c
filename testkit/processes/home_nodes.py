"""Daemons behind emulated home routers."""

from __future__ import annotations

from testkit.patience import PATIENCE_S
from testkit.processes.forked import ForkedDaemon
from testkit.processes.homes import Homes
from testkit.processes.swarm import ProcessSwarm, pipeline


def start(swarm: ProcessSwarm, homes: Homes, *names: str) -> None:
    """Start a node on each of these hosts, the first of which begins the run."""
    for name in names:
        entry = ("--join", swarm.invite()) if swarm.nodes else ("--run", str(swarm.run_file))
        node = ForkedDaemon(
            swarm.folder / name,
            *entry,
            *("--listen", "/ip4/0.0.0.0/tcp/4001", "--notices", "off"),
            *("--data", str(swarm.folder / "text"), "--threads", "1", "--nice", "0"),
            network=homes.namespace(name),
        )
        swarm.adopt(name, node)
        if name == names[0]:
            node.wait_ready(PATIENCE_S)
    first = swarm.nodes[names[0]]
    swarm.wait(lambda: len(pipeline(first)["members"]) == len(names), patience_s=PATIENCE_S)


def train_on(swarm: ProcessSwarm, node: ForkedDaemon) -> None:
    reached = swarm.step(node)
    swarm.wait(lambda: swarm.step(node) > reached + 5, patience_s=PATIENCE_S)
