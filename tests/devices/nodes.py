"""Nodes that train on a given device."""

from __future__ import annotations

import trio
from safetensors.torch import load_file

from testkit.node.collective_runs import play, train
from testkit.node.nodes import invite_of
from tests.devices.card import NAME


def train_on(run_file, *devices):
    """Train with one node per device, and return each one's exported model."""
    results, folder = [], run_file.parent

    async def script(world):
        nodes = []
        for device in devices:
            entry = {"join": invite_of(nodes[0])} if nodes else {"run": str(run_file)}
            data = str(folder / "text.txt")
            nodes.append(await world.node(device=device, data=data, threads=1, nice=0, **entry))
            await nodes[-1].joining.run_known.wait()
        services = [await train(world, node) for node in nodes]
        while not all(service.progress().finished for service in services):
            assert not [
                m.last_error for n in nodes for m in n.machine.services.members if m.last_error
            ]
            await trio.sleep(0.05)
        for service, device in zip(services, devices, strict=True):
            assert service.status()["device"] == ("cpu" if device == "cpu" else NAME)
            await service.export(folder / "model.safetensors", {})
            results.append(load_file(folder / "model.safetensors"))
            (folder / "model.safetensors").unlink()
        await services[0].drain(20.0)
        nodes[0].checkpoints.require_written()

    play(folder, script)
    return results
