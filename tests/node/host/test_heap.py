import platform

import pytest
import trio

from murmura.node.machine.host.heap import trim_above
from murmura.swarm.runtime.system.readings import resident_bytes


@pytest.mark.trio
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has malloc_trim")
def test_holes_in_the_heap_are_returned_only_above_the_target():
    trio.run(fragment_and_trim)


async def fragment_and_trim():
    blocks = [b"x" * size for size in [100_000] * 2000]
    blocks = blocks[::50]
    lower = resident_bytes() - 150_000_000
    with trio.move_on_after(0.1):
        await trim_above(1 << 50)
    assert resident_bytes() > lower
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trim_above, 0)
        while resident_bytes() > lower:  # noqa: ASYNC110
            await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
