"""Members leave an exchange on limited links, and the others keep what they have finished."""

import itertools
import random

import pytest
import torch
import trio

from murmura.protocols.averaging.settings import AveragingSpec
from murmura.swarm.runtime.averaging.codecs import CODECS, codec_of_means
from murmura.swarm.runtime.averaging.encoded import EncodedVector
from murmura.swarm.runtime.averaging.exchange import Exchange
from murmura.swarm.runtime.averaging.inputs import Inputs
from murmura.swarm.runtime.averaging.parts import chunk_spans
from tests.swarm.runtime.averaging.group import done, simulate, vectors_for

RESUMES = AveragingSpec(resumes=True)
ELEMENTS = 60_011
CHUNK = 2500
UPLOAD_BYTES_S = 100_000


def crash(group, node):
    group.scopes[id(node)].cancel()
    group.kill(node)


def cancel(group, node):
    group.scopes[id(node)].cancel()


def go_silent(group, node):
    for other in group.nodes:
        group.network.link(node.peer_id, other.peer_id).cut = True
    cancel(group, node)


def play(script, *, members=4, spec=RESUMES, **options):
    """The script also gets the result of an undisturbed first round."""

    async def prepared(group):
        for _ in range(members):
            await group.add(UPLOAD_BYTES_S)
        for one, other in itertools.combinations(group.nodes, 2):
            group.network.link(one.peer_id, other.peer_id).delay_s = 0.02
        group.meet()
        await script(group, done(await group.average(vectors_for(members, ELEMENTS)))[0])
        assert not any(node.guard.faults() for node in group.nodes)

    simulate(prepared, spec=spec, chunk_elements=CHUNK, **options)


async def disturbed(group, usual, *departures, version=2, tolerance=1e-5):
    """Average while the last nodes leave, each at (progress, manner). Return the others' results."""
    nodes = list(group.nodes)
    vectors = vectors_for(len(nodes), ELEMENTS, seed=version)

    async def leave(node, progress, manner):
        await trio.sleep(0.1 + progress * usual.seconds.averaging_s)
        manner(group, node)

    await trio.sleep(1)
    async with trio.open_nursery() as nursery:
        for node, departure in zip(reversed(nodes), departures, strict=False):
            nursery.start_soon(leave, node, *departure)
        results = await group.average(vectors, version=version)
    results = done(results[: -len(departures)])
    assert all(torch.equal(result.mean, results[0].mean) for result in results)
    assert {node.peer_id for node in nodes[: len(results)]} <= set(results[0].group)
    by_peer = {node.peer_id: vector for node, vector in zip(nodes, vectors, strict=True)}
    assert_is_a_mean(results[0], by_peer, tolerance)
    return results


def assert_is_a_mean(result, vectors, tolerance):
    """Each value is the mean of the whole group and of some departed members."""
    errors = [
        (
            torch.stack([vectors[peer] for peer in (*result.group, *some)]).mean(0) - result.mean
        ).abs()
        for count in range(len(result.departed) + 1)
        for some in itertools.combinations(result.departed, count)
    ]
    assert torch.stack(errors).amin(0).max() < tolerance
    assert len(result.summed) == len(result.group)
    assert sum(span.stop - span.start for span in itertools.chain(*result.summed)) == ELEMENTS


@pytest.mark.sampled
@pytest.mark.parametrize("manner", [crash, cancel, go_silent])
@pytest.mark.parametrize("progress", [0.7, 0.1, 0.95, 0.4])
def test_a_departure_costs_at_most_its_shard(manner, progress):
    async def script(group, usual):
        for result in await disturbed(group, usual, (progress, manner)):
            assert result.bytes_received <= 1.25 * usual.bytes_received

    play(script)


def test_a_mean_that_one_member_has_is_adopted_by_fetching_only_what_is_missing(monkeypatch):
    answer = Exchange.answer

    async def script(group, usual):
        holder, *_, leaver = (node.peer_id for node in group.nodes)

        async def withhold_last_sum(exchange, peer, call, tensors):
            response = await answer(exchange, peer, call, tensors)
            if exchange._me == leaver and peer != holder and call.chunk == len(exchange._sums) - 1:
                await trio.sleep_forever()
            return response

        monkeypatch.setattr(Exchange, "answer", withhold_last_sum)
        for result in await disturbed(group, usual, (1.5, crash)):
            assert leaver in result.group
            assert result.attempts == 2
            assert result.bytes_received < 1.01 * usual.bytes_received

    play(script)


def test_without_the_setting_the_exchange_restarts():
    async def script(group, usual):
        result, *_ = await disturbed(group, usual, (0.7, crash))
        assert not result.departed
        assert result.bytes_received > 1.4 * usual.bytes_received

    play(script, spec=AveragingSpec())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(24))
def test_several_members_leave_at_any_time(seed):
    rng = random.Random(seed)
    codec = rng.choice(["float32", "float16"])

    async def script(group, usual):
        departures = [(rng.uniform(0, 1.2), rng.choice([crash, cancel])) for _ in range(3)]
        await disturbed(group, usual, *departures, tolerance=5e-3)

    play(script, members=7, seed=seed, codec=codec)


def test_a_resumed_mean_can_be_replayed_and_examined():
    def inputs(members):
        return Inputs([1.0] * len(members), lambda sizes: sizes, keeps=True)

    async def script(group, usual):
        own, other = (node.peer_id for node in group.nodes[:2])
        with group.nodes[0].averager.bounding("model", inputs):
            result, *_ = await disturbed(group, usual, (0.6, crash), tolerance=5e-3)
        assert result.departed
        spans = [span for shard in result.shards for span in chunk_spans(shard, CHUNK)]
        replayed = EncodedVector(codec_of_means(CODECS["float16"]), spans, result.chunks)
        assert torch.equal(replayed[:], result.mean)
        sent = vectors_for(2, ELEMENTS, seed=2)[1].half().float()
        kept = [values for _, values in result.inputs.chunks_of(result.group.index(other))]
        ours = result.summed[result.group.index(own)]
        assert torch.equal(torch.cat(kept), torch.cat([sent[span] for span in ours]))

    play(script, codec="float16")


def test_the_values_of_a_member_that_leaves_again_are_not_kept():
    async def script(group, usual):
        first, *_ = await disturbed(group, usual, (0.5, cancel))
        second, *_ = await disturbed(group, usual, (0.5, cancel), version=3)
        assert first.departed == second.left_out
        assert not second.departed

    play(script)


def test_one_member_that_suspects_a_mean_makes_the_next_exchange_restart():
    async def script(group, usual):
        group.nodes[1].averager.suspect_mean("model")
        result, *_ = await disturbed(group, usual, (0.5, crash))
        assert result.left_out
        assert not result.departed

    play(script)


def test_the_crash_of_a_member_without_a_shard_is_noticed_before_any_timeout():
    async def script(group, usual):
        await group.add(UPLOAD_BYTES_S, bandwidth=lambda: 0.1)
        group.meet()
        result, *_ = await disturbed(group, usual, (0.1, crash))
        assert result.departed
        assert result.seconds.averaging_s < usual.seconds.averaging_s + RESUMES.answer_s

    play(script, bandwidth=lambda: 1.0)
