"""Shards follow the uploads that the other members measure."""

import pytest
import trio

from murmura.protocols.averaging.settings import AveragingSpec
from murmura.swarm.runtime.averaging.exchange import Exchange
from tests.swarm.runtime.averaging.group import done, simulate, vectors_for

ELEMENTS = 60_000
FAST = 100_000


def play(script, slowdown, chunk_elements=ELEMENTS):
    """The first of five nodes is slow. All state the same nominal bandwidth."""

    async def prepared(group):
        for rate in (FAST / slowdown, *[FAST] * 4):
            await group.add(rate)
        group.meet()
        await script(group)

    simulate(prepared, spec=AveragingSpec(), bandwidth=lambda: 1.0, chunk_elements=chunk_elements)


async def average(group, version):
    """Return each node's result, and its share of the vector."""
    await trio.sleep(1)
    results = done(await group.average(vectors_for(5, ELEMENTS), version=version))
    shards = [results[0].shards[results[0].group.index(node.peer_id)] for node in group.nodes]
    return results, [(shard.stop - shard.start) / ELEMENTS for shard in shards]


def seconds(results):
    return max(result.seconds.averaging_s for result in results)


@pytest.mark.parametrize("chunk_elements", [ELEMENTS, pytest.param(2000, marks=pytest.mark.slow)])
def test_a_slow_member_has_no_shard_until_its_link_recovers(chunk_elements):
    async def script(group):
        first, _ = await average(group, 1)
        for version in (2, 3):
            later, shares = await average(group, version)
            assert shares == [0, *[0.25] * 4]
            assert seconds(later) < 0.8 * seconds(first)
        group.nodes[0].caller._rates._upload._bytes_per_s = FAST
        await average(group, 4)
        assert (await average(group, 5))[1] == [0.2] * 5

    play(script, 5, chunk_elements)


def test_the_others_know_what_a_very_slow_member_costs_them():
    async def script(group):
        (slow, *others), _ = await average(group, 1)
        assert slow.waited_s == 0
        assert all(each.waited_s > each.seconds.averaging_s / 2 for each in others)

    play(script, 12)


def test_after_a_suspect_mean_a_slow_member_examines_a_shard_again():
    async def script(group):
        await average(group, 1)
        group.nodes[0].averager.suspect_mean("model")
        assert (await average(group, 2))[1] == [0.2] * 5

    play(script, 5)


def test_owners_of_an_earlier_release_report_nothing(monkeypatch):
    monkeypatch.setattr(Exchange, "_receipt", lambda *_: None)

    async def script(group):
        await average(group, 1)
        assert (await average(group, 2))[1] == [0.2] * 5

    play(script, 5)
