"""Plays a scenario: `play(scenario)`, where `async def scenario(world)` operates `world.node(name)`."""

from __future__ import annotations

import functools
import importlib
import logging
import os
import pkgutil
import sys
import tempfile
import time
import warnings
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final, TypeVar
from unittest import mock

import transformers
import trio

import murmura
from murmura.node.daemon.monitoring import status as node_status
from murmura.node.stored.forecast import cpu_speed
from testkit.fakes.host import MemoryNetwork
from testkit.preloaded import load_libraries
from testkit.world.disk import Disks
from testkit.world.internet import Internet
from testkit.world.node import Node
from testkit.world.processes import CURRENT
from testkit.world.system import simulate

T = TypeVar("T")
STDERR: Final = 2
_SMALL_SCALE: Final = {
    "murmura.swarm.collective.workloads.prefetch._MARGIN_TOKENS": 128,
    "murmura.swarm.training.learner.sample.LENGTH_BYTES": 4,
}
"""As in a real run, the look-ahead is much less than a shard, and a sample costs less than a step."""
_CORE_FLOPS: Final = 5e10
"""Replaces the real CPU's speed in forecasts, which differs from one measurement to the next."""
_NOT_LOADED: Final = ("__main__", ".dht.process", ".light", ".script", ".serving", ".http", ".demo")


class World:
    """The working directory is a new one, and holds every machine's files."""

    def __init__(self, internet: Internet) -> None:
        self.internet = internet
        self.disks = Disks()
        self.nodes: dict[str, Node] = {}
        self.errors: list[str] = []
        """The log records with a traceback, each of which shows a bug."""

    def node(self, name: str) -> Node:
        if name not in self.nodes:
            self.nodes[name] = Node(name, self.internet)
        return self.nodes[name]

    async def within(self, seconds: float, condition: Callable[[], object]) -> bool:
        """Wait for a condition, and return whether it came true in time."""
        with trio.move_on_after(seconds):
            while not condition():  # noqa: ASYNC110 - polls
                await trio.sleep(1.0)
            return True
        return False

    async def until(self, condition: Callable[[], object], seconds: float = 900.0) -> None:
        """Wait for a condition that must come true."""
        assert await self.within(seconds, condition), self.describe()

    def describe(self) -> str:
        return "; ".join(_describe(n) for node in self.nodes.values() for n in node.with_further)


def play(scenario: Callable[[World], Awaitable[T]], seed: int = 0, *, log_to: int = STDERR) -> T:
    """Return a scenario's result, which must be picklable. Raises AssertionError if it fails.

    Args:
      log_to: the file descriptor for the logs of all nodes.
    """

    async def main() -> T:
        _enter(Path(folder))
        nursery = await _endless_nursery()
        world = World(Internet(MemoryNetwork(nursery)))
        logging.basicConfig(
            level=logging.INFO, format="%(message)s", handlers=[_Log(world, log_to)], force=True
        )
        nursery.start_soon(world.internet.run)
        with world.disks.installed():
            return await scenario(world)

    load_modules()
    with tempfile.TemporaryDirectory() as folder:
        return simulate(main, seed)


@functools.cache
def load_modules() -> None:
    """Import once what every forked simulation would import again."""
    load_libraries()
    for module in pkgutil.walk_packages(murmura.__path__, "murmura."):
        if not any(part in module.name for part in _NOT_LOADED):
            importlib.import_module(module.name)


async def _endless_nursery() -> trio.Nursery:
    """Return a nursery that nobody waits for, since the tasks of a killed process never end."""
    sender, receiver = trio.open_memory_channel[trio.Nursery](1)

    async def hold() -> None:
        async with trio.open_nursery() as nursery:
            sender.send_nowait(nursery)
            await trio.sleep_forever()

    trio.lowlevel.spawn_system_task(hold)
    return await receiver.receive()


def _enter(folder: Path) -> None:
    """Keep the settings of the real machine, and of pytest, out of the simulation."""
    os.chdir(folder)
    for name in list(os.environ):
        if name.startswith(("MURMURA_", "XDG_")) or name.endswith(("_DIRECTORY", "_SOCKET")):
            del os.environ[name]
    os.environ.update(
        HOME=str(folder),
        MURMURA_NOTICES="off",
        MURMURA_KEEP_AWAKE="false",
        MURMURA_THREADS="1",
        MURMURA_DEVICE="cpu",
        MURMURA_SCHEDULE_ON_BATTERY="true",
    )
    transformers.logging.disable_progress_bar()
    sys.argv = ["murmura"]
    warnings.simplefilter("ignore")
    for name, value in _SMALL_SCALE.items():
        mock.patch(name, value).start()
    mock.patch.object(cpu_speed, "core_flops", return_value=_CORE_FLOPS).start()
    mock.patch("murmura.swarm.runtime.arithmetic.matmul_flops", _simulated_flops).start()
    # All nodes share this process's descriptors, and counting them for each status is slow.
    mock.patch.object(node_status, "descriptors_open", return_value=0).start()


def _simulated_flops(device: str) -> float:
    process = CURRENT.get()
    return _CORE_FLOPS / ((process and process.layer_s) or 1.0)


def _describe(node: Node) -> str:
    if not (status := node.status()):
        return f"{node}: {node.daemon}"
    progress = node.progress
    return (
        f"{node}: {status['life']['state']} in {status['run']['name']}, step {progress.step} of"
        f" {progress.steps}, waits for {progress.waiting_for}, {status['unhealthy_reasons']}"
    )


class _Log(logging.Handler):
    def __init__(self, world: World, descriptor: int) -> None:
        super().__init__()
        self._world = world
        self._descriptor = descriptor

    def emit(self, record: logging.LogRecord) -> None:
        process = CURRENT.get()
        name = process.label if process and record.name.startswith("murmura") else "*"
        text = self.format(record).replace(f"{os.getcwd()}/", "")
        if node := self._world.nodes.get(name):
            node.log.append(text)
        if record.exc_info:
            self._world.errors.append(f"{name}: {text}")
        os.write(self._descriptor, f"{time.monotonic():7.1f} {name} {text}\n".encode())
