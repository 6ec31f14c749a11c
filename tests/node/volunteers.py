"""Nodes in memory that stop and return during a run."""

import dataclasses
import itertools

import trio

from murmura.node.daemon.participation.crediting import Crediting
from murmura.node.daemon.training.starter import watch_beginning
from murmura.swarm.runtime.state.abandoned import scan_abandoned
from testkit.node.collective_runs import train
from testkit.node.nodes import invite_of


class Week:
    """Starts, stops and kills the nodes of one run."""

    def __init__(self, world):
        self.world, self.nodes, self.services, self._lives = world, {}, {}, {}
        self._directories = {}
        self._invite, self._founder, self._count = None, None, itertools.count()

    async def start(self, name, *, paused=False, **flags):
        self._founder = self._founder or name
        folder = self.world.folder
        flags |= (
            {"run": str(folder / "run.toml")} if name == self._founder else {"join": self._invite}
        )
        flags = {"data": str(folder / "text.txt"), "checkpoint_every_steps": 8} | flags
        await self.world.nursery.start(self._live, name, flags, paused)

    async def _live(self, name, flags, paused, task_status):
        over = trio.Event()
        async with trio.open_nursery() as nursery:
            world = dataclasses.replace(self.world, nursery=nursery, _names=next(self._count))
            node = self.nodes[name] = await world.node(name, threads=1, nice=0, **flags)
            node.transfers.data_place = flags["data"]
            self._directories[name] = world.dht.directories[-1]
            self._invite = self._invite or invite_of(node)
            for other in self.nodes.values():  # as the DHT would
                if other is not node:
                    await node.machine.host.connect(other.machine.host.addresses()[0])
            await node.joining.run_known.wait()
            await nursery.start(node.checkpoints.run)
            await nursery.start(Crediting(node).run)
            watch_beginning(node, nursery)
            if not paused:
                self.services[name] = await train(world, node)
            self._lives[name] = nursery.cancel_scope, over
            task_status.started()
        over.set()

    async def stop(self, *names):
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(self.services[name].drain, 8.0)
        await self.kill(*names)

    async def kill(self, *names):
        for name in names:
            node, (scope, over) = self.nodes.pop(name), self._lives.pop(name)
            self.services.pop(name, None)
            self._directories.pop(name).crash()
            self.world.network.crash(node.peer_id)
            scope.cancel()
            await over.wait()

    async def isolate(self, name, seconds):
        own, network = self.nodes[name].peer_id, self.world.network
        others = [node.peer_id for node in self.nodes.values() if node.peer_id != own]
        for other in others:
            network.link(own, other).cut = True
        await trio.sleep(seconds)
        for other in others:
            network.heal(own, other)

    async def until(self, condition):
        while not condition():  # noqa: ASYNC110 - as a person does
            await trio.sleep(0.05)

    async def reach(self, name, step):
        await self.until(lambda: self.step(name) >= step)

    async def finish(self):
        await self.until(lambda: all(s.progress().finished for s in self.services.values()))
        assert not any(service.progress().problems for service in self.services.values())
        assert not any(node.machine.guard.faults() for node in self.nodes.values())

    def step(self, name):
        return self.services[name].progress().step or 0

    def mode(self, name):
        return self.services[name]._mode

    def warnings(self, name):
        return " ".join(self.services[name].progress().warnings)

    def abandoned(self, name):
        return scan_abandoned(self.nodes[name].membership.folder)

    def credited(self, name):
        return frozenset((e.peer, e.samples) for e in self.nodes[name].ledger.entries())

    async def loss(self, name):
        mode = self.mode(name)
        return (await mode._peer.on_model(mode._model.learner.evaluate)).loss

    def versions(self):
        """The step count of each hosted expert."""
        peers = (self.mode(name)._peer for name in self.nodes)
        return {e.uid: e.hosted.version for peer in peers if peer for e in peer.server.hosted}
