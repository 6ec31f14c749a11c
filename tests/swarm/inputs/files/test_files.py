"""Files between members: in pieces from several, checked, and resumed after a break."""

from __future__ import annotations

import math
import random
from pathlib import Path

import pytest
import trio

from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.runtime.calls import Answer, Incoming
from murmura.swarm.runtime.calls.rates import Rates
from murmura.swarm.runtime.state.chunks import FetchError
from tests.swarm.inputs.files.file_peers import CONTENT, SHA256, AnswerCall, World, play

pytestmark = pytest.mark.trio

OTHER = random.Random(2).randbytes(len(CONTENT))


def left(folder: Path) -> bytes:
    """Return what is there of the file while it is fetched."""
    path = folder / "got.partial"
    return path.read_bytes() if path.exists() else b""


def test_a_file_comes_in_pieces_from_all_who_have_it(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        asked: dict[int, int] = {}

        def counting(number: int, given: GivenFiles) -> AnswerCall:
            async def answer(incoming: Incoming) -> Answer:
                asked[number] = asked.get(number, 0) + 1
                return await given.answer(incoming)

            return answer

        given = GivenFiles()
        path = tmp_path / "mine"
        path.write_bytes(CONTENT)
        assert await given.offer(path, SHA256)
        donors = [await world.donor(counting(number, given)) for number in range(2)]
        await world.fetch(*donors)
        assert world.got == CONTENT
        assert sum(asked.values()) == 6 + 1
        assert min(asked.values()) > 0
        assert not world.guard.faults()

    play(tmp_path, script)


def test_a_file_on_request_is_read_only_when_a_member_asks(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        given = GivenFiles()
        path = tmp_path / "mine"
        path.write_bytes(OTHER)
        given.offer_on_request(path, SHA256)
        assert not await given.serves(SHA256)
        path.write_bytes(CONTENT)
        await world.fetch(await world.donor(given.answer))
        assert world.got == CONTENT

    play(tmp_path, script)


def test_what_came_before_a_break_is_not_fetched_again(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        given, rest = GivenFiles(), GivenFiles()  # the first may still be answering after the break
        path = tmp_path / "mine"
        path.write_bytes(CONTENT)
        for files in (given, rest):
            await files.offer(path, SHA256)
        served: list[object] = []
        third = trio.Event()

        async def breaks(incoming: Incoming) -> Answer:
            if len(served) == 3:  # the list and two pieces
                third.set()
                await trio.sleep_forever()
            served.append(incoming.message)
            return await given.answer(incoming)

        first, second = await world.donor(breaks), await world.donor(rest.answer)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.fetch, first)
            await third.wait()
            while not left(tmp_path).startswith(CONTENT[: 1 << 20]):  # noqa: ASYNC110 - no disk tells
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        await world.fetch(second)
        assert world.got == CONTENT
        assert rest.bytes_given < len(CONTENT)

    play(tmp_path, script)


def test_who_gives_another_file_is_blamed_and_the_next_is_asked(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        liar, honest = await world.donor(content=OTHER), await world.donor()
        with pytest.raises(FetchError, match="wrong hash"):
            await world.fetch(liar, honest)
        assert set(world.guard.faults()) == {liar}
        assert not left(tmp_path)
        await world.fetch(liar, honest)
        assert world.got == CONTENT

    play(tmp_path, script)


def test_a_file_larger_than_expected_takes_no_disk(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        donor = await world.donor()
        with pytest.raises(FetchError, match="at most 100 are expected"):
            await world.fetch(donor, bytes_max=100)
        assert not left(tmp_path)

    play(tmp_path, script)


def test_a_file_that_has_changed_is_not_given_any_more(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        donor = await world.donor()
        (tmp_path / "given1").write_bytes(OTHER)
        with pytest.raises(FetchError):
            await world.fetch(donor)
        assert not world.guard.faults()

    play(tmp_path, script)


def test_nothing_is_offered_under_a_false_name(tmp_path: Path) -> None:
    async def main() -> None:
        path = tmp_path / "x"
        path.write_bytes(OTHER)
        assert not await GivenFiles().offer(path, SHA256)

    trio.run(main)


def test_a_paced_donor_sends_the_whole_file_at_its_rate(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        rates = Rates()
        rates.pace_files(32 << 20, seconds=math.inf)
        given = GivenFiles(rates.file_wait_s)
        (path := tmp_path / "mine").write_bytes(CONTENT)
        assert await given.offer(path, SHA256)
        donor = await world.donor(given.answer)
        began_s = trio.current_time()
        await world.fetch(donor)
        assert world.got == CONTENT
        assert trio.current_time() - began_s >= 4 / 32
        assert not world.guard.faults()

    play(tmp_path, script)
