"""With default settings a node writes at most 10 GB an hour, or one checkpoint an hour."""

from collections import Counter
from dataclasses import replace

import pytest
import torch
import trio

from murmura.node.machine.host.config import load
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.swarm.runtime.state import checkpoint_tensors
from murmura.swarm.runtime.state.part import Part, PartFacts
from testkit.node.run.checkpointing import COMPUTE, RUN
from testkit.virtual.swarm import run_virtually

HOURS = 3
STEP_S = 10
ROUND_STEPS = 7


def written(folder, monkeypatch, sizes, offer):
    """Return the checkpoints of some hours, after a first one, for parts that claim these sizes."""
    found, write = [], checkpoint_tensors.write_checkpoint

    def write_checkpoint(*arguments, **options):
        checkpoint = write(*arguments, **options)
        manifest = replace(checkpoint.manifest, byte_count=int(sizes[checkpoint.manifest.part]))
        if trio.current_time() > 3600:
            found.append(manifest)
        return replace(checkpoint, manifest=manifest)

    monkeypatch.setattr(checkpoint_tensors, "write_checkpoint", write_checkpoint)
    monkeypatch.setattr("os.fsync", lambda _: None)

    async def main():
        checkpoints = Checkpoints(load({}, environ={"HOME": "/"}).config, folder, RUN)
        async with trio.open_nursery() as nursery:
            await nursery.start(checkpoints.run)
            for step in range(1, (HOURS + 1) * 3600 // STEP_S):
                await trio.sleep(STEP_S)
                await offer(checkpoints, step)
            nursery.cancel_scope.cancel()

    run_virtually(main, seed=0)
    return found


def part(name, version, **options):
    return Part(name, version, lambda: (version, {"w": torch.zeros(1)}), lambda _: None, **options)


@pytest.mark.parametrize("parameters", [60e6, 400e6, 8e9])
def test_a_collective_peer_writes_its_local_model_only_with_its_outer_state(
    tmp_path, monkeypatch, parameters
):
    async def offer(checkpoints, step):
        averaged = step - step % ROUND_STEPS
        outer = (part("outer", averaged),) if averaged else ()
        own = part(
            "own", step, base=lambda: outer, facts=lambda _: PartFacts(data_position=averaged)
        )
        await checkpoints.offer(outer[0] if step == averaged else own, COMPUTE, any_version=True)

    sizes = {"outer": 8 * parameters, "own": 12 * parameters}
    found = written(tmp_path, monkeypatch, sizes, offer)
    allowed = HOURS * max(10e9, 20 * parameters)
    assert allowed / 2 < sum(manifest.byte_count for manifest in found) <= allowed
    outer_versions = {manifest.version for manifest in found if manifest.part == "outer"}
    assert {m.data_position for m in found if m.part == "own"} == outer_versions


def test_the_limit_is_for_all_experts_together(tmp_path, monkeypatch):
    sizes = {f"expert/{index}": 200e6 for index in range(8)}

    async def offer(checkpoints, step):
        for name in sizes:
            await checkpoints.offer_own(part(name, step), COMPUTE)

    found = written(tmp_path, monkeypatch, sizes, offer)
    assert 7e9 < sum(manifest.byte_count for manifest in found) / HOURS <= 10e9
    assert Counter(manifest.part for manifest in found).keys() == sizes.keys()


@pytest.mark.parametrize("any_version", [True, False])
def test_further_large_checkpoints_stay_only_if_other_nodes_need_the_same_steps(
    tmp_path, monkeypatch, any_version
):
    stored = []

    async def offer(checkpoints, step):
        stored.append(len(list(tmp_path.rglob("*.safetensors"))))
        await checkpoints.offer(part("outer", step), COMPUTE, any_version=any_version)

    # Above `checkpoints_older_mb`, and due every 85 steps, so that some versions are even.
    written(tmp_path, monkeypatch, {"outer": 2.125e9}, offer)
    assert max(stored) == 3 if any_version else max(stored) > 3
