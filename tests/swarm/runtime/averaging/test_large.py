"""Averaging vectors that are large for the memory or for the link."""

import itertools
import math

import pytest
import torch
import trio

from murmura.protocols.averaging.settings import AveragingSpec
from murmura.swarm.runtime.averaging import all_reduce, butterfly
from tests.swarm.resident import treat_as_large
from tests.swarm.runtime.averaging.group import done, play, vectors_for

IMPATIENT = AveragingSpec(answer_s=1.0, exchange_floor_s=1.0, exchange_ceiling_s=2.0)


@pytest.mark.parametrize("codec", ["e3m0", "bfloat16"])
def test_an_encoded_mean_has_the_same_bits(codec, monkeypatch):
    async def script(group):
        plain = done(await group.average(vectors_for(3)))[0].mean
        treat_as_large(monkeypatch)
        for result in done(await group.average(vectors_for(3), version=2)):
            assert not len(result.mean)
            for span in (slice(None), slice(5, 7), slice(999, 7001), slice(20_000, 30_000)):
                assert torch.equal(result.encoded[span], plain[span])

    play(3, script, codec=codec, compact=True)


def test_an_exchange_that_makes_progress_may_exceed_the_ceiling(monkeypatch):
    monkeypatch.setattr(all_reduce, "_SLOW_BYTES_PER_S", 1000)

    async def script(group):
        group.network.link(*(node.peer_id for node in group.nodes)).bytes_per_s = 4000
        for result in done(await group.average(vectors_for(2))):
            assert result.attempts == 1
            assert result.seconds.averaging_s > 2 * IMPATIENT.exchange_ceiling_s

    play(2, script, spec=IMPATIENT, chunk_elements=250)


@pytest.mark.parametrize("chunk_s", [0.3, math.inf])
def test_a_member_that_trickles_or_stalls_is_left_out_early(chunk_s, monkeypatch):
    monkeypatch.setattr(all_reduce, "_SLOW_BYTES_PER_S", 4000)  # 20 s in all, 0.2 s per chunk
    send = all_reduce.Exchange._send_chunk

    async def script(group):
        slow = group.nodes[2].peer_id

        async def delayed(exchange, part, peer, chunk):
            if exchange._me == slow:
                await trio.sleep(4 * chunk_s)  # four are in flight
            await send(exchange, part, peer, chunk)

        monkeypatch.setattr(all_reduce.Exchange, "_send_chunk", delayed)
        treat_as_large(monkeypatch)
        results = done(await group.average(vectors_for(3)))
        for one, other in itertools.pairwise(results):
            assert one.left_out == (slow,)
            assert one.seconds.averaging_s < 10
            assert torch.equal(one.encoded[:], other.encoded[:])

    play(3, script, spec=IMPATIENT, chunk_elements=100, codec="float16", compact=True)


def test_the_norm_does_not_depend_on_the_block_size(monkeypatch):
    (vector,) = vectors_for(1)
    whole = butterfly.squared_norm(vector)
    monkeypatch.setattr(butterfly, "_BLOCK", 2048)
    assert butterfly.squared_norm(vector) == whole
