"""What travels between stages is what `as_sent` says, and close to what was sent."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

import pytest
import torch

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.calls import WireTensor
from murmura.swarm.hosting.compute import ComputeThread
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.pipeline.transfer.shapes import as_sent, input_spec, output_spec
from murmura.swarm.tensors.wire import to_wire
from tests import virtual_time
from tests.swarm.pipeline.small_swarm import open_swarm, small_run

pytestmark = pytest.mark.trio


def run_with(activations: str, **changes: object) -> RunSpec:
    run = small_run(**changes)
    return dataclasses.replace(run, table=dataclasses.replace(run.table, activations=activations))


async def packed(
    boundary: Boundary, thread: ComputeThread, values: torch.Tensor
) -> Sequence[WireTensor]:
    async with thread:
        return await boundary.pack(values)


@pytest.mark.parametrize(
    ("activations", "error"), [("exact", 0.0), ("bfloat16", 2**-8), ("int8", 1 / 250)]
)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_they_arrive_nearly_as_they_left(activations: str, error: float, dtype: str) -> None:
    run = run_with(activations, dtype=dtype)
    spec = output_spec(run, 0, 1)
    values = torch.randn(spec.shape, generator=torch.Generator().manual_seed(0)).to(
        getattr(torch, dtype)
    )
    values[..., 0] *= 1000  # some channels are like that
    thread = ComputeThread("codec")
    boundary = Boundary(run, thread)
    sent = virtual_time.run(packed, boundary, thread, values)
    assert tuple(tensor.spec for tensor in sent) == as_sent(run, spec)
    arrived = boundary.unpack_untrusted(sent, spec, "input")
    assert (arrived.dtype, arrived.shape) == (values.dtype, values.shape)
    assert ((arrived - values).abs() <= error * values.abs().max()).all()


def test_tokens_travel_as_they_are() -> None:
    run = run_with("int8")
    tokens = input_spec(run, 0, 1)
    assert as_sent(run, tokens) == (tokens,)


@pytest.mark.parametrize(
    ("break_it", "reason"),
    [
        (lambda sent: sent[:1], "must come as 2 tensors"),
        (lambda sent: (sent[1], sent[0]), "must come as int8"),
        (lambda sent: (sent[0], to_wire(torch.full(sent[1].spec.shape, torch.inf))), "not finite"),
    ],
)
def test_what_is_no_activation_is_refused(
    break_it: Callable[[Sequence[WireTensor]], Sequence[WireTensor]], reason: str
) -> None:
    run = run_with("int8")
    spec: TensorSpec = output_spec(run, 0, 1)
    thread = ComputeThread("codec")
    boundary = Boundary(run, thread)
    sent = virtual_time.run(packed, boundary, thread, torch.ones(spec.shape))
    with pytest.raises(RemoteProtocolError, match=reason):
        boundary.unpack_untrusted(break_it(tuple(sent)), spec, "input")


@pytest.mark.sampled
@pytest.mark.parametrize("activations", ["bfloat16", "int8"])
@pytest.mark.parametrize("direct", [False, True])
def test_a_swarm_trains_with_fewer_bits(activations: str, direct: bool) -> None:
    run = run_with(activations)
    run = dataclasses.replace(run, table=dataclasses.replace(run.table, direct=direct))

    async def main() -> None:
        async with open_swarm(run) as swarm:
            for _ in range(4):
                await swarm.node()
            await swarm.finished()
            swarm.check_equals_reference(within=1e-2)

    virtual_time.run(main)
