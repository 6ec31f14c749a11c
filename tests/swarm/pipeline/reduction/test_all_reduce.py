"""Gradients larger than a frame, over links that are slow or trickle."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Any, cast

import pytest
import torch
import trio
import trio.testing

from murmura.protocols.frames import Limits
from murmura.protocols.pipeline.events import StartReduce
from murmura.protocols.pipeline.view import Ballot
from murmura.protocols.wire.replies import Hello
from murmura.swarm.pipeline.reduction import all_reduce as reduction
from murmura.swarm.pipeline.reduction.all_reduce import (
    ReducedGradient,
    Reduction,
    ReductionFailedError,
)
from murmura.swarm.runtime.averaging.butterfly import reduce_part
from murmura.swarm.runtime.calls import Caller, Service
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.signer import SeededSigner

CHUNK_BYTES = 4096
WAIT_S = 10.0
GRADIENTS = list(torch.randn(3, 50_001, generator=torch.Generator().manual_seed(0)))


class Inline:
    """In place of the codec thread, so that time can be virtual."""

    async def run_own(self, work: Callable[..., Any], *args: Any) -> Any:
        return work(*args)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reduction, "CHUNK_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(reduction, "_BLOCK", 7000)


def reduce(
    members: int, contributors: int, bytes_per_s: float
) -> tuple[list[ReducedGradient | ReductionFailedError], float]:
    group = tuple(sorted(SeededSigner(index).peer_id for index in range(members)))
    asked = StartReduce(1, Ballot(0, group[0]), 1, group, group[:contributors])
    results: list[ReducedGradient | ReductionFailedError] = []
    limits = Limits(body_bytes_max=CHUNK_BYTES)

    async def take_part(member: Reduction, gradient: torch.Tensor) -> None:
        try:
            results.append(await member.reduce(asked, gradient))
        except ReductionFailedError as error:
            results.append(error)

    async def main() -> float:
        async with MemoryNetwork.open() as network, trio.open_nursery() as nursery:
            reductions = []
            for peer in group:
                host = network.join(peer)
                member = Reduction(
                    peer,
                    Caller(host, hello=Hello(), limits=limits),
                    cast("Any", Inline()),
                    is_member=group.__contains__,
                    microbatches=3,
                    wait_s=WAIT_S,
                )
                reductions.append(member)
                services = {"reduce": member.answer, "reduce-chunk": member.answer_chunk}
                for name, answer in services.items():
                    await Service(host, name, answer=answer, accept=lambda *_: None).start()
            network.link(*group[:2]).bytes_per_s = bytes_per_s
            for member, gradient in zip(reductions, GRADIENTS, strict=False):
                nursery.start_soon(take_part, member, gradient)
        return trio.current_time()

    return results, trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def check(results: list[ReducedGradient | ReductionFailedError], contributors: int) -> None:
    mean = reduce_part(GRADIENTS[:contributors]) / 3
    for result in results:
        assert isinstance(result, ReducedGradient)
        assert torch.equal(result.mean, mean)
        assert result.gradient_hash == hashlib.sha256(mean.numpy()).digest()
        assert result.squared_norm == pytest.approx(float(mean.double().square().sum()), rel=1e-12)


@pytest.mark.parametrize(("members", "contributors"), [(2, 2), (2, 1), (3, 3), (3, 2)])
def test_a_slow_link_finishes_with_the_same_bits(members: int, contributors: int) -> None:
    results, seconds = reduce(members, contributors, 1000.0)
    check(results, contributors)
    assert seconds > 3 * WAIT_S


def test_a_trickle_times_out() -> None:
    results, seconds = reduce(2, 2, 200.0)
    assert [type(result) for result in results] == [ReductionFailedError] * 2
    assert seconds < 2 * WAIT_S
