"""What a signal does to a node that drains already: whoever sends it allows no more than `drain_s`."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import pytest
import trio
import trio.testing

from murmura.node.machine.lifecycle.signals import watch_signals
from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.protocols.member.lifecycle import LifecycleState

DRAIN_S = 20.0

pytestmark = pytest.mark.trio


@pytest.fixture(autouse=True)
def _hears_its_terminal() -> Iterator[None]:
    """Also where the tests are run by `nohup`, which a node takes for its user's word."""
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    yield
    signal.signal(signal.SIGHUP, before)


async def _sent(number: signal.Signals) -> None:
    os.kill(os.getpid(), number)
    await trio.testing.wait_all_tasks_blocked(0.01)


def _play(
    *numbers: signal.Signals, drained_before: bool, after_s: float, apart_s: float = 0.0
) -> LifecycleState:
    """Return the state of a node some time after these signals."""

    async def main() -> LifecycleState:
        lifecycle = NodeLifecycle(isolated_after_s=30.0, first=True, drain_s=DRAIN_S)
        lifecycle.started()
        async with trio.open_nursery() as nursery:
            await nursery.start(watch_signals, lifecycle, DRAIN_S)
            if drained_before:
                lifecycle.drain("notice of aws: terminate", 110.0)
            for number in numbers:
                await _sent(number)
                await trio.sleep(apart_s)
            await trio.sleep(after_s)
            nursery.cancel_scope.cancel()
        return lifecycle.snapshot.state

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0.05))


def test_the_first_signal_leaves_a_drain_the_time_that_its_sender_allows() -> None:
    assert _play(signal.SIGTERM, drained_before=True, after_s=19.0) is LifecycleState.DRAINING
    assert _play(signal.SIGTERM, drained_before=True, after_s=21.0) is LifecycleState.LEFT


@pytest.mark.parametrize("drained_before", [False, True])
def test_the_second_signal_leaves_at_once(drained_before: bool) -> None:
    state = _play(signal.SIGTERM, signal.SIGINT, drained_before=drained_before, after_s=0.0)
    assert state is LifecycleState.LEFT


def test_a_terminal_that_closes_twice_is_one_reason_to_drain() -> None:
    state = _play(signal.SIGHUP, signal.SIGHUP, drained_before=False, after_s=60.0)
    assert state is LifecycleState.DRAINING


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_that_timeout_sends_twice_is_one_request(number) -> None:
    states = [
        _play(number, number, drained_before=False, after_s=0.0, apart_s=s) for s in (0.01, 1.0)
    ]
    assert states == [LifecycleState.DRAINING, LifecycleState.LEFT]
