"""Spot checks of 4-bit rows tell the code's error from a fault, whatever the host states."""

import pytest
import torch
from torch import nn

from murmura.moe.calls.layer_samples import LayerRequest, LayerResponse
from murmura.moe.checks.recompute import judge
from murmura.moe.huggingface.rows import Result, RowCodec, Rows
from murmura.protocols.moe.checks.standing import Verdict
from murmura.protocols.moe.layer_calls import LayerCall, LayerReply
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import AdamWSpec
from murmura.swarm.runtime.calls.rpc import Response
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.tensors.wire import to_wire

WIDTH = 64
CODEC = RowCodec(MoeSpec(k=1, activations="int4"), WIDTH)
CALL = LayerCall(0, (0, 1), (1, 1))


def noise(*shape, seed):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def checked(count, *, seed, codec=CODEC, others=lambda y: y, fault=lambda y: y, stated=None):
    """Return the verdict on the last row's expert, which is the identity and has no other row."""
    choices = torch.zeros(count, 1, dtype=torch.int64)
    choices[-1] = 1
    rows = Rows(choices, torch.ones(count, 1), noise(count, WIDTH, seed=seed))
    request = LayerRequest(CALL, rows, codec.encode_rows(rows))
    x = codec.rows_untrusted(request.wires, CALL).x
    wires = codec.encode_result(Result(torch.cat([others(x[:-1]), fault(x[-1:])])))
    if stated is not None:
        wires[2] = to_wire(torch.full((count,), stated, dtype=torch.uint8))
    sample = LayerResponse(codec, request, Response(LayerReply((0, 0)), wires)).sample(1)
    if sample is None:
        return None
    identity = nn.Linear(WIDTH, WIDTH, bias=False)
    nn.init.eye_(identity.weight)
    hosted = HostedModule(identity, AdamWSpec())
    return judge(hosted, [hosted.snapshot()], [sample])[0]


def with_outlier(size):
    return lambda y: y * torch.tensor([size] + [1.0] * (WIDTH - 1))


@pytest.mark.parametrize("count", [1, 2, 3, 16, 200])
def test_an_honest_row_passes_in_a_call_of_any_size(count):
    assert {checked(count, seed=seed) for seed in range(10)} == {Verdict.RIGHT}


def test_an_honest_row_that_is_unlike_the_others_passes_or_is_skipped():
    def verdicts(**options):
        return {checked(200, seed=s, others=with_outlier(100.0), **options) for s in range(30)}

    assert verdicts() == {Verdict.RIGHT, None}
    assert Verdict.WRONG in verdicts(stated=0), "the usual tolerance does not cover this row"


@pytest.mark.parametrize("stated", [None, 127, 255])
@pytest.mark.parametrize(
    "fault", [torch.neg, torch.zeros_like, lambda y: 0.7 * y, lambda y: y + 0.3 * y.flip(1)]
)
def test_a_fault_is_found_even_if_the_host_overstates_its_rounding(fault, stated):
    verdicts = {checked(200, seed=seed, fault=fault, stated=stated) for seed in range(10)}
    assert verdicts == {Verdict.WRONG}


@pytest.mark.parametrize("activations", ["bfloat16", "int8", "int4"])
def test_a_row_whose_length_overflows_is_neither_skipped_nor_excused(activations):
    codec = RowCodec(MoeSpec(k=1, activations=activations), WIDTH)
    assert checked(16, seed=0, codec=codec, fault=lambda y: 1e30 * y) == Verdict.WRONG
