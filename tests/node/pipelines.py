"""A pipeline of nodes in memory, whose hosts come and go."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
import trio
from safetensors.torch import load_file

from murmura.node.daemon.handlers.commands import command_table
from murmura.node.daemon.training.building import build_services
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.pipeline.copies import rounds
from murmura.swarm.pipeline.mode import PipelineMode
from murmura.swarm.pipeline.reference import parameter_difference, train_reference
from murmura.swarm.pipeline.trainer.data import load_dataset
from murmura.swarm.results.staged_inference.samples import Samples
from testkit import virtual_time
from testkit.node import short_runs
from testkit.node.nodes import invite_of, open_world
from testkit.node.short_runs import export

STEPS = 12


@dataclass
class Host:
    node: Any
    scope: trio.CancelScope

    def status(self):
        return self.node.training.status() if self.node.training else {}

    async def until(self, wanted):
        with trio.move_on_after(300):
            while not ("copies" in (status := self.status()) and wanted(status)):  # noqa: ASYNC110
                await trio.sleep(0.25)
            return status
        pytest.fail(f"still waiting for {status.get('waiting_for')}: {status.get('copies')}")

    async def command(self, name):
        return await command_table(self.node)[name]({})


class Cluster:
    """Its nodes train up to a step that the test chooses, and copy only the first and the last."""

    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.hosts = []
        self.last_step = 0
        self._modes = set()
        monkeypatch.setattr(rounds, "INTERVAL_S", 1e9)
        monkeypatch.setattr(Samples, "request", lambda samples, last: None)
        monkeypatch.setattr(PipelineMode, "_judge", lambda mode, record: self._halt(mode))
        monkeypatch.setattr(PipelineMode, "_update_halt", lambda mode: None)

    def _halt(self, mode):
        self._modes.add(mode)
        if mode._peer is not None:
            mode._peer.trainer.halted = mode._last.step >= self.last_step

    def play(self, script):
        async def main():
            async with open_world(self.folder) as self.world:
                await script()

        virtual_time.run(main)

    def write_run(self, stages, copies="always"):
        short_runs.write_run(self.folder, "pipeline", nodes=stages, steps=STEPS)
        path = self.folder / "run.toml"
        text = path.read_text().replace("layers = 2", "layers = 3")
        path.write_text(f'{text}\ncopies = "{copies}"\n[deadlines]\nfloor_s = 1.0\n')

    async def start(self, name, **flags):
        if self.hosts:
            flags["join"] = invite_of(self.hosts[0].node)
        else:
            flags["run"] = str(self.folder / "run.toml")
        if (text := self.folder / "text.txt").exists():
            flags["data"] = str(text)
        node = await self.world.node(name, threads=1, nice=0, share_text=True, **flags)
        await node.joining.run_known.wait()
        host = Host(node, trio.CancelScope())
        self.hosts.append(host)

        async def serve():
            with host.scope:
                async with trio.open_nursery() as nursery:
                    for service in (node.checkpoints, *build_services(node)):
                        nursery.start_soon(node.machine.services.keep_running, service)

        self.world.nursery.start_soon(serve)
        return host

    async def begin(self, names, *, copies=True, step=5):
        """Train to a step, with a copy of step 1."""
        for name in names:
            host = await self.start(name)
            await host.until(lambda s: s["synced"] and (s["copies"] or not copies))
        await trio.sleep(1)
        await self.train_to(1)
        for host in self.hosts if copies else ():
            await host.until(lambda status: status["copies"]["step"] == 1)
        await self.train_to(step)
        return list(self.hosts)

    async def train_to(self, step):
        self.last_step = step
        for mode in self._modes:
            self._halt(mode)
        for host in self.hosts:
            await host.until(lambda s: s["step"] == step and (s["finished"] or step < STEPS))

    def crash(self, host):
        self.hosts.remove(host)
        self.world.network.crash(host.node.peer_id)
        host.scope.cancel()

    def difference_to_one_process(self, name):
        """Export from one disk, and compare that with uninterrupted training."""
        assert export(self.folder, node=name) == 0
        run = read_run_file(self.folder / "run.toml")
        reference = train_reference(run, load_dataset(run))
        return parameter_difference(reference.parameters, load_file(self.folder / "offline"))


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    return Cluster(tmp_path, monkeypatch)
