"""Calls last while their stage advances, and no longer."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import MagicMock

import pytest
import trio
import trio.testing

from murmura.protocols.pipeline.progress import PROGRESS_SERVICE, ProgressQuery
from murmura.protocols.wire.replies import Hello
from murmura.swarm.pipeline.transfer.progress import (
    ProgressService,
    WorkInProgress,
    while_progressing,
)
from murmura.swarm.runtime.calls import Answer, Caller, CallTimeoutError, Service
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.signer import SeededSigner
from testkit.swarm.pipeline.transfer.samples import CALL, MEMBER, TRAINER


@pytest.mark.parametrize(
    ("stalls_at_s", "microbatch", "expected"),
    [(math.inf, 2, (True, 500)), (101, 2, (False, 108)), (math.inf, 3, (False, 8))],
    ids=["slow", "stalled", "busy with another call"],
)
def test_deadline_follows_progress(
    stalls_at_s: float, microbatch: int, expected: tuple[bool, int]
) -> None:
    async def main() -> tuple[bool, int]:
        async with MemoryNetwork.open() as network:
            caller, unused = Caller(network.join(TRAINER), hello=Hello()), cast("Any", None)
            member = ProgressService(
                unused,
                ledger=unused,
                feed=unused,
                reduced_bytes=unused,
                is_stalled=lambda: trio.current_time() > stalls_at_s,
            )
            host = network.join(MEMBER)
            await Service(
                host, PROGRESS_SERVICE, answer=member.answer, accept=lambda *_: None
            ).start()

            async def compute(deadline) -> Answer:
                with member.work.tracking(TRAINER, CALL, leased=True):
                    await trio.sleep(500)
                return Answer()

            query = ProgressQuery(step=1, microbatch=microbatch)
            try:
                await while_progressing(compute, caller, MEMBER, query, stall_s=8)
            except CallTimeoutError:
                return False, round(trio.current_time())
            return True, round(trio.current_time())

    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) == expected


def test_only_the_first_leased_call_extends_a_lease() -> None:
    work, reported = WorkInProgress(), []
    for leased in (False, True, True):
        with work.tracking(TRAINER, CALL, leased=leased):
            pass
        reported.append(work.take_microbatches())
    assert reported == [0, 0b100, 0]


def test_an_idle_stage_hears_of_a_long_step_until_it_stalls() -> None:
    peers, view, services = [SeededSigner(n).peer_id for n in range(3)], MagicMock(), []
    view.members = [SimpleNamespace(peer=peer) for peer in peers]
    view.__contains__.return_value = True
    shared = {
        "settings": SimpleNamespace(reduce_s=60, lease_s=60),
        "record": SimpleNamespace(step=0, index=0),
        "leader_peer": peers[0],
        "view": view,
    }

    async def main() -> None:
        async with MemoryNetwork.open() as network, trio.open_nursery() as nursery:
            for host in map(network.join, peers):
                service = ProgressService(
                    Caller(host, hello=Hello()),
                    ledger=lambda me=host.peer_id: SimpleNamespace(me=me, **shared),
                    feed=lambda _: None,
                    is_stalled=lambda: trio.current_time() > 300,
                    reduced_bytes=int,
                )
                await Service(
                    host, PROGRESS_SERVICE, answer=service.answer, accept=lambda *_: None
                ).start()
                nursery.start_soon(service.run)
                services.append(service)
            with services[1].work.tracking(TRAINER, CALL, leased=True):
                for expected in (True, False):
                    await trio.sleep(200)
                    assert [service.is_advancing for service in services] == [expected] * 3
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
