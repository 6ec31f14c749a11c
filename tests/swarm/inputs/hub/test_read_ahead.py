"""Chunks that members ask for come from few requests."""

import pytest
import trio

from murmura.protocols.run.files import NamedFile
from murmura.swarm.inputs.hub.errors import HubError
from murmura.swarm.inputs.hub.read_ahead import ReadAhead

FILE = NamedFile("weights", 199, "")
CONTENT = bytes(range(199))


@pytest.mark.parametrize(
    ("order", "requests"),
    [
        pytest.param(range(100), 2, id="in order"),
        pytest.param([0, 2, 1, 4, 5, 6, 3], 1, id="overtaking"),
        pytest.param([start + n for n in range(30) for start in (0, 50)], 2, id="two members"),
        pytest.param([n // 2 for n in range(60)], 2, id="the same chunks"),
    ],
)
def test_requests_are_shared_and_no_chunk_is_read_in_vain(order, requests):
    spans = []
    starts = []

    def read(file, span):
        spans.append(span)
        for start in span[::2]:
            starts.append(start)
            yield CONTENT[start : start + 2]

    async def main():
        ahead = ReadAhead(read, 2)
        for index in order:
            assert await ahead.chunk(FILE, index) == CONTENT[2 * index : 2 * index + 2]

    trio.run(main)
    assert (len(spans), len(starts)) == (requests, len(order))


def test_a_failed_request_is_replaced_and_abandoned_ones_are_closed():
    open_spans = set()

    def read(file, span):
        open_spans.add(span)
        try:
            yield CONTENT[span.start : span.start + 2]
            raise HubError("broken")
        finally:
            open_spans.remove(span)

    async def main():
        ahead = ReadAhead(read, 2)
        await ahead.chunk(FILE, 0)
        with pytest.raises(HubError):
            await ahead.chunk(FILE, 1)
        assert await ahead.chunk(FILE, 1) == CONTENT[2:4]
        for index in range(5, 100, 5):
            await ahead.chunk(FILE, index)
        assert len(open_spans) == 8

    trio.run(main)
