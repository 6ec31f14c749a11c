"""Grouped products compute what each expert does alone."""

import pytest
import torch

from murmura.moe.huggingface.expert_pass import ExpertPass
from murmura.moe.huggingface.grouped_experts import apply_experts
from murmura.moe.huggingface.model import GatedExpert
from murmura.moe.huggingface.rows import Rows
from murmura.protocols.moe.layer_calls import SKIPPED
from murmura.protocols.run import AdamWSpec
from murmura.swarm.runtime.hosting.module import HostedModule


def new_expert():
    return GatedExpert({"gate_up_proj": torch.randn(32, 6), "down_proj": torch.randn(6, 16)})


@pytest.mark.parametrize(("counts", "separate"), [([3, 1, 5], 0), ([900, 1, 900], 3)])
def test_outputs_and_gradients(counts, separate):
    experts, calls = [new_expert().double() for _ in counts], []
    x = torch.randn(sum(counts), 6, dtype=torch.float64, requires_grad=True)
    wanted = torch.cat([e(rows) for e, rows in zip(experts, x.split(counts), strict=True)])
    for expert in experts:
        expert.register_forward_pre_hook(lambda *_: calls.append(1))
    found = apply_experts(experts, x, counts)
    inputs = [x, *(weight for expert in experts for weight in expert.parameters())]
    torch.testing.assert_close(*((y, *torch.autograd.grad(y, inputs, x)) for y in (found, wanted)))
    assert len(calls) == separate


def test_a_call_whose_rows_choose_no_expert_gets_zeros():
    rows = Rows(torch.full((2, 1), SKIPPED), torch.ones(2, 1), torch.ones(2, 6))
    work = ExpertPass({0: HostedModule(new_expert(), AdamWSpec())}, rows)
    assert not work.forward(keeps=True).values.any()
    result, gradients = work.backward(rows.x)
    assert not result.values.any()
    assert not gradients
