"""What travels between stages is what `as_sent` says, and close to what was sent."""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Callable, Sequence

import pytest
import torch

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.swarm.pipeline.reference import parameter_difference
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.pipeline.transfer.shapes import as_sent, input_spec, output_spec
from murmura.swarm.runtime.calls import WireTensor
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.tensors.wire import to_wire
from testkit import virtual_time
from testkit.swarm.pipeline.small_swarm import call_of, open_swarm
from testkit.swarm.pipeline.transfer.samples import run_with

pytestmark = pytest.mark.trio


async def packed(
    boundary: Boundary, thread: ComputeThread, values: torch.Tensor
) -> Sequence[WireTensor]:
    async with thread:
        return await boundary.pack(values)


@pytest.mark.parametrize(
    ("activations", "error"),
    [("exact", 0.0), ("bfloat16", 2**-8), ("int8", 1 / 250), ("int4", 0.2)],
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


def test_random_four_bit_tensors_are_finite_or_refused() -> None:
    run, rng, refused = run_with("int4"), random.Random(0), 0
    spec, boundary = output_spec(run, 0, 1), Boundary(run, ComputeThread("codec"))
    for byte_max in [64, 256] * 20:
        sent = [
            WireTensor(part, memoryview(bytearray(rng.choices(range(byte_max), k=part.byte_count))))
            for part in as_sent(run, spec)
        ]
        try:
            assert boundary.unpack_untrusted(sent, spec, "input").isfinite().all()
        except RemoteProtocolError:
            refused += 1
    assert 0 < refused < 40


@pytest.mark.slow
def test_retries_after_a_crash_give_the_same_model_at_four_bits() -> None:
    run = run_with("int4", steps=3)
    run = dataclasses.replace(run, table=dataclasses.replace(run.table, direct=True))

    async def train(crashes: bool) -> dict[str, torch.Tensor]:
        async with open_swarm(run) as swarm:
            nodes = [await swarm.node(stage=stage) for stage in (0, 1, 1, 0)]
            if crashes:
                nodes[3].at(call_of("stage", op="fetch", step_from=2), nodes[3].crash)
            await swarm.finished()
            swarm.check_counts()
            assert len(swarm.nodes) == 4 - crashes
            return swarm.parameters()

    assert (
        parameter_difference(virtual_time.run(train, True), virtual_time.run(train, False)) < 1e-6
    )
