"""Feeds over a small sharded corpus."""

import shutil

import trio

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards.feed import Feed
from murmura.swarm.inputs.data.shards.opening import Opening, stored_list
from murmura.swarm.inputs.data.shards.store import Sources
from murmura.swarm.inputs.kinds.models.registry import model_kind


class Members:
    def __init__(self, corpus):
        self.corpus, self.sent, self.lacking = corpus, [], set()

    async def __call__(self, shard, path):
        if shard.name in self.lacking:
            raise DataError("no member serves it")
        self.sent.append(shard.name)
        await trio.to_thread.run_sync(shutil.copy, self.corpus / shard.name, path)


def feeding(run, folder, members, use, *, cache_bytes=10**8):
    opening = Opening(
        run,
        stored_list(run.data, folder),
        Sources(),
        folder,
        vocabulary=model_kind(run.model).check(run.data),
        cache_bytes=cache_bytes,
    )

    async def main():
        feed = Feed()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(feed.run, opening, members)
            result = await use(feed, await feed.opened())
            nursery.cancel_scope.cancel()
        return result

    return trio.run(main)


async def one_pass(feed, text, *, cache_bytes):
    rows, end = [], text.order.pass_rows
    for start in range(0, end, 16):
        positions = range(start, min(end, start + 16))
        feed.expect([range(start, min(end, start + 64))], end=end)
        await feed.ready(positions)
        assert feed.has(positions)
        assert text.store.cache.byte_count <= cache_bytes
        rows += text.rows(positions)
    return [*rows, *text.validation]
