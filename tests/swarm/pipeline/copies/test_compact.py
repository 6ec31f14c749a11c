from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from murmura.swarm.pipeline.copies.compact import compact, expand
from murmura.swarm.pipeline.stage.model import HostedStage
from testkit.swarm.tiny import tiny_run


@pytest.mark.parametrize("bits", [32, 8])
def test_the_first_step_after_a_compact_copy_does_not_jump(bits):
    run = tiny_run(dtype="float32")
    stage = HostedStage(replace(run, optimizer=replace(run.optimizer, state_bits=bits)), 1)
    generator = torch.Generator().manual_seed(0)

    def step_size():
        before = stage.flat.clone()
        stage.apply(torch.randn(len(before), generator=generator), rate=1e-3)
        return float((stage.flat - before).norm())

    *_, usual = (step_size() for _ in range(40))
    state = stage.snapshot()
    exact = stage.flat.clone()
    stage.load(expand(compact(state, rounded=False), torch.float32, bits))
    assert stage.version == 40
    assert torch.equal(stage.flat, exact)
    assert 0.3 * usual < step_size() < usual
    stage.load(expand(compact(state, rounded=True), torch.float32, bits))
    assert torch.equal(stage.flat, exact.bfloat16().float())
