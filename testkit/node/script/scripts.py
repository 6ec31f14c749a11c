"""Scripts that train together on the in-memory network: each in a thread of its own, as in a program of its own."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import trio

from murmura.node.commands.script.join import Swarm
from murmura.node.daemon.participation.participation import Participation
from murmura.protocols.run import RunSpec
from testkit.node.nodes import World, invite_of, open_world
from testkit.patience import PATIENCE_S

Result = TypeVar("Result")


class _Thread:
    """Stands where a swarm has the thread of its node."""

    def __init__(self) -> None:
        self._ended = threading.Event()
        self.join = self._ended.wait
        self.end = self._ended.set

    def is_alive(self) -> bool:
        return not self._ended.is_set()


class WorldSwarm(Swarm):
    """A swarm that is entered, of a node on the in-memory network."""

    def __init__(self, node: Participation) -> None:
        super().__init__(lambda *folders: None, node.machine.paths.state_dir)
        self._node = node
        self._token = trio.lowlevel.current_trio_token()
        self._thread: Any = _Thread()

    async def serve(self) -> None:
        """Be the end of `node.daemon.assembly.daemon.serve`: take part until the script leaves."""
        node = self._node
        assert node is not None
        async with trio.open_nursery() as nursery:
            for service in await trio.to_thread.run_sync(self._build, node):
                nursery.start_soon(node.machine.services.keep_running, service)
            await node.machine.lifecycle.drain_asked.wait()
            await node.machine.services.drain(node.machine.lifecycle.drain_s)
            nursery.cancel_scope.cancel()
        self._thread.end()


def play(folder: Path, run: RunSpec, *scripts: Callable[[Swarm], Result]) -> list[Result]:
    """Run each script with a swarm of its own; the first begins the run. Return what they return."""
    results: dict[int, Result] = {}

    async def one(world: World, place: int, node: Participation) -> None:
        swarm = WorldSwarm(node)
        world.nursery.start_soon(swarm.serve)
        try:
            results[place] = await trio.to_thread.run_sync(
                scripts[place], swarm, abandon_on_cancel=True
            )
        except BaseException:
            for told in swarm._on_end:
                told("the test has failed")  # a thread cannot be cancelled
            raise
        finally:
            swarm._wanted.put(None)

    async def main() -> None:
        with trio.fail_after(PATIENCE_S):
            async with open_world(folder) as world:
                first = await world.node("0", spec=run, nice=0)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(one, world, 0, first)
                    for place in range(1, len(scripts)):
                        node = await world.node(str(place), join=invite_of(first), nice=0)
                        await node.joining.run_known.wait()
                        nursery.start_soon(one, world, place, node)

    trio.run(main)
    return [results[place] for place in range(len(scripts))]
