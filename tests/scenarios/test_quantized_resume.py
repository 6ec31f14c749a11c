"""Whole nodes quantize their base model once, however often they resume."""

from pathlib import Path
from unittest import mock

import pytest
import trio

from murmura.swarm.inputs.huggingface import frozen
from murmura.swarm.inputs.model_files.cache_folder import QUANTIZED
from testkit.world.kinds import Kind, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("mode", "members"), [("collective", 1), ("pipeline", 2)])
def test_only_a_first_start_or_pruning_makes_a_node_quantize(mode, members):
    stages = " --stages 2" if mode == "pipeline" else ""
    kind = Kind(
        mode=mode,
        options=f"--model base --lora 2 --base-bits 8 --context 16 --batch 2 --tokens 2k{stages}",
        keys={"pipeline.audits": "false"} if stages else {},
        base={"num_hidden_layers": 2, "hidden_size": 64},
    )

    async def scenario(world):
        quantize = mock.patch.object(
            frozen, "quantize_matrix", wraps=frozen.quantize_matrix
        ).start()
        step = 0

        async def trains_after_quantizing():
            nonlocal step
            step = max(step, owner.step)
            await world.until(lambda: owner.step > step + 1)
            step, called = owner.step, quantize.called
            quantize.reset_mock()
            return called

        nodes = await Run(world, kind).start(**dict.fromkeys(("ann", "bob")[:members], ""))
        owner = nodes[0]
        assert await trains_after_quantizing()
        await owner.output("pause")
        await trio.sleep(60)
        await owner.output("resume")
        assert not await trains_after_quantizing()
        for is_pruned in (False, True):
            await owner.stop()
            if is_pruned:
                await owner.output("runs prune --yes")
            owner.start()
            assert await trains_after_quantizing() == is_pruned
        await world.until(lambda: all(node.progress.finished for node in nodes), 9000)
        await world.until(lambda: not list(Path().rglob(QUANTIZED)))
        assert not world.errors

    play(scenario)
