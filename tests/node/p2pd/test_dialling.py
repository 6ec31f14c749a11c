"""The ways to a peer are tried one beside the other, each with a head start."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

from murmura.node.p2pd.client import P2pdRefusedError
from murmura.node.p2pd.dialling import first_of
from tests.swarm.calling import run

pytestmark = pytest.mark.trio


class Ways:
    """Attempts that take some seconds, and then fail or not."""

    def __init__(self) -> None:
        self.begun: list[tuple[str, float]] = []

    def way(self, name: str, takes_s: float, *, leads: bool) -> Callable[[], Awaitable[None]]:
        async def attempt() -> None:
            self.begun.append((name, trio.current_time()))
            await trio.sleep(takes_s)
            if not leads:
                raise P2pdRefusedError(name)

        return attempt


def test_a_way_that_leads_in_time_is_the_only_one() -> None:
    async def main() -> None:
        ways = Ways()
        await first_of([(ways.way("a", 0.5, leads=True), 1.0), (ways.way("b", 0, leads=True), 0)])
        assert ways.begun == [("a", 0.0)]

    run(main)


def test_the_next_way_begins_when_one_fails_or_takes_too_long() -> None:
    async def main() -> None:
        ways = Ways()
        await first_of(
            [
                (ways.way("refused", 0.2, leads=False), 1.0),
                (ways.way("silent", 9.0, leads=True), 1.0),
                (ways.way("good", 0.5, leads=True), 0.0),
            ]
        )
        assert ways.begun == [("refused", 0.0), ("silent", 0.2), ("good", 1.2)]
        assert trio.current_time() == 1.7

    run(main)


def test_when_no_way_leads_there_the_first_reason_is_told() -> None:
    async def main() -> None:
        ways = Ways()
        with pytest.raises(P2pdRefusedError, match="address"):
            await first_of(
                [
                    (ways.way("address", 3.0, leads=False), 1.0),
                    (ways.way("relay", 0.1, leads=False), 0.0),
                ]
            )
        assert trio.current_time() == 3.0

    run(main)
