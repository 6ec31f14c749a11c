"""Generation between real pipeline peers, on the in-memory network and in virtual time."""

import dataclasses
import functools
import math
import random
from contextlib import asynccontextmanager
from unittest import mock

import pytest
import torch
import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.run import DeadlineSpec
from murmura.protocols.schema import encode, encode_for_peers
from murmura.protocols.staged_inference.calls import (
    GENERATE_SERVICE,
    IDLE_S,
    FeedCall,
    HoldCall,
    Weights,
)
from murmura.protocols.staged_inference.route import GenerationError
from murmura.protocols.wire.replies import Hello
from murmura.swarm.inputs.data.legacy.sampler import TokenStream
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.pipeline.generation import Generation
from murmura.swarm.pipeline.services import wire_of
from murmura.swarm.results.staged_inference.client import ANSWERS_MAX
from murmura.swarm.results.staged_inference.samples import Samples
from murmura.swarm.runtime.calls import Caller, CallError
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.tensors.wire import from_wire, to_wire
from testkit import virtual_time
from testkit.swarm.pipeline.small_swarm import open_swarm, small_run
from testkit.swarm.tiny import tiny_dataset, tiny_text

TEXT = list(b"swarm peer")


def in_virtual_time(test):
    @functools.wraps(test)
    def run(**arguments):
        virtual_time.run(functools.partial(test, **arguments))

    return run


@asynccontextmanager
async def generating(stages=(0, 1, 1), quotas=(1 << 20,) * 3):
    """Yield a swarm that does not train yet, and the client of a member without a stage."""
    run = small_run(replicas=1, steps=3, microbatches=2)
    async with open_swarm(dataclasses.replace(run, deadlines=DeadlineSpec())) as swarm:
        for stage, quota in zip((*stages, None), (*quotas, 0), strict=True):
            node = await swarm.node(train=False, stage=stage, observer=stage is None)
            await swarm.until(node.serving.is_set)
            await attach(node, quota)
        yield swarm, node.generation.client


async def attach(node, quota):
    node.generation = generation = Generation(
        node.peer, node.resources, random.Random(0), cache_bytes=quota, folder=None
    )
    node.peer.hooks.before_step = lambda hosted, record: generation.server.before_step(hosted)
    await node.swarm.nursery.start(generation.run)
    await answer_with(node, generation.server.answer)


async def answer_with(node, answer):
    endpoint = dataclasses.replace(node.generation.endpoint, answer=answer)
    await node.endpoints.open({**wire_of(node.peer), GENERATE_SERVICE: endpoint})


async def train(swarm):
    swarm.nodes[0].peer.train_on(tiny_dataset(swarm.run))
    await swarm.finished()
    await swarm.until(lambda: swarm.nodes[-1].peer.ledger.record.step == 3)


def count(node, key):
    return node.generation.server.status()[f"generation_{key}"]


def total(swarm, key):
    return sum(count(node, key) for node in swarm.nodes)


def last_stage_in_use(swarm):
    return max(swarm.nodes[1:3], key=lambda node: count(node, "tokens"))


def check(swarm, prediction, step):
    whole = build_stage(swarm.run.model, 1, 0, swarm.run.seed)
    if step:
        whole.load_state_dict(swarm.parameters())
    assert prediction.step == step
    torch.testing.assert_close(prediction.dense(256), whole(torch.tensor([TEXT]))[0, -1].float())


@pytest.mark.parametrize("fault", ["crash", "cut"])
@in_virtual_time
async def test_an_answer_keeps_its_weights_through_training_and_a_failure(fault):
    async with generating() as (swarm, client):
        old = client.open()
        await client.feed(old, TEXT[:4])
        victim = last_stage_in_use(swarm)
        await train(swarm)
        swarm.check_equals_reference()
        await client.feed(old, TEXT[4:5])
        assert (total(swarm, "tokens"), total(swarm, "weight_copies")) == (2 * 5, 3)
        getattr(victim, fault)()
        with trio.fail_after(swarm.run.deadlines.ceiling_s):
            check(swarm, await client.feed(old, TEXT[5:]), step=0)
        victim.crash()
        check(swarm, await client.feed(new := client.open(), TEXT), step=3)
        client.close(old)
        client.close(new)
        with trio.fail_after(10):  # long before they would expire
            await swarm.until(lambda: total(swarm, "sessions") + total(swarm, "weight_copies") == 0)


@in_virtual_time
async def test_a_slow_replica_is_awaited_and_one_that_sends_nan_is_replaced():
    async with generating() as (swarm, client):
        await client.feed(session := client.open(), TEXT[:4])
        node = last_stage_in_use(swarm)

        async def answer(incoming):
            reply = await node.generation.server.answer(incoming)
            if incoming.message.get("position") == 4:
                await trio.sleep(2 * swarm.run.deadlines.floor_s)
            elif reply.tensors:
                from_wire(reply.tensors[1]).fill_(math.nan)
            return reply

        await answer_with(node, answer)
        await client.feed(session, TEXT[4:5])
        assert total(swarm, "tokens") == 2 * 5
        check(swarm, await client.feed(session, TEXT[5:]), step=0)
        assert swarm.nodes[-1].guard.faults() == {node.peer_id: 1}


@in_virtual_time
async def test_opt_out_and_quotas():
    async with generating(quotas=(1 << 20, 0, 1 << 20)) as (swarm, client):
        for asking in client, swarm.nodes[0].generation.client, swarm.nodes[1].generation.client:
            check(swarm, await asking.feed(session := asking.open(), TEXT), step=0)
            with pytest.raises(GenerationError, match="context is 16 tokens"):
                await asking.feed(session, TEXT)
        assert count(swarm.nodes[1], "tokens") == 0
        for quota, message in (1000, "--generate-cache-mb"), (0, "--no-generate"):
            await attach(swarm.nodes[2], quota)
            with pytest.raises(GenerationError, match=message) as caught:
                await client.feed(client.open(), TEXT)
            assert caught.value.busy == bool(quota)


@in_virtual_time
async def test_abandoned_sessions_expire_at_the_client_and_at_the_stages(monkeypatch):
    async with generating() as (swarm, client):
        await client.feed(client.open(), TEXT)
        swarm.nodes[-1].crash()
        assert total(swarm, "cache_bytes") > 0
        monkeypatch.setattr("murmura.protocols.staged_inference.sessions.IDLE_S", 1.0)
        monkeypatch.setattr("murmura.swarm.results.staged_inference.session.IDLE_S", 1.0)
        other = swarm.nodes[0].generation.client
        sessions = [other.open() for _ in range(ANSWERS_MAX)]
        with pytest.raises(GenerationError, match="8 answers"):
            other.open()
        await trio.sleep(4.0)
        assert total(swarm, "cache_bytes") == total(swarm, "sessions") == 0
        with pytest.raises(GenerationError, match="expired"):
            await other.feed(sessions[0], TEXT)


@in_virtual_time
async def test_strangers_and_bad_tokens_are_refused():
    async with generating() as (swarm, client):
        first = swarm.nodes[0]
        fields = {"session": 1, "stage": 0, "weights": Weights(swarm.newest.epoch, 0)}
        host = swarm.network.join(PeerID(b"stranger"))
        for run in None, RunID(bytes(32)):
            with pytest.raises(CallError, match="wrong-run"):
                await Caller(host, hello=Hello(run=run)).call(
                    first.peer_id, GENERATE_SERVICE, encode(HoldCall(**fields)), deadline_s=5
                )
        for tokens in [256], [-1], []:
            with pytest.raises(GenerationError, match="vocabulary"):
                await client.feed(client.open(), tokens)
        await client.call(first.peer_id, HoldCall(**fields), deadline_s=5)
        for tokens in [256], [-1], [1, 2]:
            sent = [to_wire(torch.tensor([tokens], dtype=torch.int32))]
            with pytest.raises(CallError, match="bad-request"):
                await client.call(
                    first.peer_id, FeedCall(**fields, position=0, count=1), sent, deadline_s=5
                )
        assert count(first, "tokens") == 0


@in_virtual_time
async def test_samples_during_training_and_at_the_end(monkeypatch):
    monkeypatch.setattr("murmura.swarm.training.learner.sample.LENGTH_BYTES", 24)
    async with generating() as (swarm, client):
        samples = Samples()
        text = TokenStream(tiny_text(), swarm.run.data)
        swarm.nursery.start_soon(samples.run, swarm.run, text, client)
        samples.request(last=False)
        await swarm.until(lambda: samples.latest)
        assert samples.latest["step"] == 0
        await train(swarm)
        samples.request(last=True)
        await swarm.until(lambda: samples.latest["step"] == 3)
        assert samples.latest["prompt"] in tiny_text().decode()
        assert samples.latest["text"]


@pytest.mark.slow
@in_virtual_time
async def test_losses_use_a_held_step_through_training_and_a_failure():
    async with generating() as (swarm, client):
        await client.score(held := client.open(), TEXT[:5])
        victim = last_stage_in_use(swarm)
        await train(swarm)
        for _ in range(2):
            client.renew(held)
            await trio.sleep(0.6 * IDLE_S)
        victim.crash()
        tokens = torch.tensor(TEXT)
        logits = build_stage(swarm.run.model, 1, 0, swarm.run.seed)(tokens[None, :-1])[0].float()
        wanted = torch.nn.functional.cross_entropy(logits, tokens[1:], reduction="none")
        for session, start in (held, 4), (client.open(step=0), 0):
            losses = await client.score(session, TEXT[start:])
            found = torch.frombuffer(bytearray(losses.nats), dtype=torch.float32)
            torch.testing.assert_close(found, wanted[start:])


@in_virtual_time
async def test_what_cannot_be_scored_is_refused_and_generation_continues():
    async with generating() as (swarm, client):
        with pytest.raises(GenerationError, match="no pretrained weights"):
            await client.feed(client.open(untuned=True), TEXT)
        node = swarm.nodes[0]
        weights = Weights(client.swarm().term, 0)
        call = FeedCall(session=1, stage=0, weights=weights, position=0, count=1, targets=(256,))
        sent = to_wire(torch.zeros(1, 1, dtype=torch.int32))
        with pytest.raises(RemoteProtocolError, match="target"):
            await node.generation.server.serve(node.peer_id, call, [sent])
        check(swarm, await client.feed(client.open(), TEXT), step=0)


def test_generation_calls_keep_the_form_of_earlier_releases():
    fields = {"kind": "feed", "session": 1, "stage": 0, "position": 0, "count": 1}
    sent = encode_for_peers(FeedCall(weights=Weights(0, 2), **fields))
    assert sent == fields | {"weights": {"term": 0, "step": 2}}


async def record_feeds(node, calls):
    async def answer(incoming):
        if incoming.message["kind"] == "feed":
            calls.append(incoming.message)
        return await node.generation.server.answer(incoming)

    await answer_with(node, answer)


@pytest.mark.slow
@in_virtual_time
async def test_interactive_activations_are_compressed():
    async with generating((0, 1), (1 << 20,) * 2) as (swarm, client):
        await record_feeds(swarm.nodes[1], calls := [])
        exact = (await client.feed(client.open(), TEXT)).dense(256)
        for coding in "bfloat16", "int8":
            client.shapes = dataclasses.replace(client.shapes, coding=coding)
            found = await client.feed(client.open(interactive=True), TEXT)
            assert (calls[-1]["sent_as"], calls[-1]["urgent"]) == (coding, True)
            assert 0 < (found.dense(256) - exact).norm() < 0.02 * exact.norm()


@in_virtual_time
async def test_wrong_drafts_are_taken_back_also_after_a_failure():
    async with generating() as (swarm, client):
        session = client.open(interactive=True)
        await client.verify(session, [*TEXT[:4], 1, 2], drafts=3, discard=0)
        last_stage_in_use(swarm).crash()
        await client.verify(session, [*TEXT[4:6], 3], drafts=2, discard=2)
        found = await client.verify(session, TEXT[6:], drafts=3, discard=1)
        whole = build_stage(swarm.run.model, 1, 0, swarm.run.seed)(torch.tensor([TEXT]))
        torch.testing.assert_close(found.rows(256), whole[0, -4:].float())
        with pytest.raises(GenerationError, match="only the drafts"):
            await client.verify(session, [1], drafts=0, discard=4)


@in_virtual_time
async def test_the_next_tokens_of_one_member_may_share_a_batch():
    async with generating((0, 1), (1 << 20,) * 2) as (_, client):
        with mock.patch.object(
            ComputeThread, "run_joined", autospec=True, side_effect=ComputeThread.run_joined
        ) as joined:
            for session in client.open(), client.open():
                await client.feed(session, TEXT[:3])
                await client.feed(session, TEXT[3:4])
        keys = [call.kwargs["key"] for call in joined.call_args_list]
        assert len(keys) == 4
        assert keys[:2] == keys[2:]
