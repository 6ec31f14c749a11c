"""On links where one tensor takes longer than every deadline, each is still sent only once."""

from __future__ import annotations

import dataclasses
import random

import pytest
import torch
import trio
import trio.testing

from murmura.protocols.pipeline.consensus.member import Ledger
from murmura.protocols.run import DeadlineSpec
from murmura.swarm.pipeline.peer import ledger_settings
from murmura.swarm.pipeline.transfer.lanes import Lanes
from murmura.swarm.pipeline.transfer.shapes import sent_bytes_max
from murmura.swarm.runtime.calls.channel import Channel
from murmura.swarm.runtime.tensors.wire import to_wire
from testkit import virtual_time
from testkit.swarm.pipeline.small_swarm import open_swarm, small_run
from testkit.swarm.pipeline.transfer.samples import CALL, MEMBER, TRAINER
from testkit.swarm.tiny import tiny_dataset

STEPS, MICROBATCHES = 3, 4


def wide_run(*, direct, microbatches=MICROBATCHES, sequences=32):
    run = small_run(replicas=1, steps=STEPS, microbatches=microbatches)
    training = dataclasses.replace(
        run.training, batch=sequences * microbatches, evaluate_every=0, evaluation_samples=sequences
    )
    return dataclasses.replace(
        run,
        table=dataclasses.replace(run.table, direct=direct),
        training=training,
        deadlines=DeadlineSpec(floor_s=1.0, ceiling_s=30.0),
    )


@pytest.fixture
def tensors_sent(monkeypatch):
    """The activations and gradients that any node starts to send."""
    sent, send = [], Channel.send

    async def counting(channel, kind, message, tensors=(), **options):
        sent.extend(tensor for tensor in tensors if len(tensor.spec.shape) == 3)
        await send(channel, kind, message, tensors, **options)

    monkeypatch.setattr(Channel, "send", counting)
    monkeypatch.setattr(
        "murmura.protocols.pipeline.steps.screening.Screening.to_recompute", lambda *_, **__: []
    )
    return sent


async def start(swarm, stages):
    for stage in stages:
        await (await swarm.node(stage=stage, train=False)).serving.wait()
    trainer = await swarm.node(observer=True, train=False)
    trainer.peer.train_on(tiny_dataset(swarm.run))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("direct", "stages", "transfers"),
    [(True, (0, 1), 2), (True, (0, 1, 1, 2), 4), (False, (0, 0, 1), 4)],
    ids=["pushed", "fetched", "through the trainer"],
)
def test_links_that_slow_down_repeat_no_transfer(tensors_sent, direct, stages, transfers):
    run = wide_run(direct=direct)
    run = dataclasses.replace(run, table=dataclasses.replace(run.table, stages=max(stages) + 1))

    async def main():
        async with open_swarm(run) as swarm:
            await start(swarm, stages)
            await swarm.until_step(STEPS - 1)
            for node in swarm.nodes:
                for other in swarm.others(node):
                    swarm.network.link(node.peer_id, other).bytes_per_s = sent_bytes_max(run) / 3
            await swarm.finished()
            swarm.check_counts()

    virtual_time.run(main)
    assert len(tensors_sent) == transfers * STEPS * MICROBATCHES


@pytest.mark.slow
def test_a_long_step_stays_direct_with_a_small_cache(tensors_sent, monkeypatch):
    monkeypatch.setattr(
        "murmura.protocols.pipeline.routing.trainer.Trainer._in_flight_max", lambda _: 1
    )
    run = wide_run(direct=True, microbatches=12, sequences=1)

    async def main():
        async with open_swarm(run) as swarm:
            swarm.spare_bytes = 4 * 9 * sent_bytes_max(run)
            await start(swarm, (0, 1))
            await swarm.finished()
            swarm.check_equals_reference()

    virtual_time.run(main)
    assert len(tensors_sent) == 2 * STEPS * 12


@pytest.mark.parametrize(("sequences", "silence_s"), [(1, 1.0), (256, 8.39), (4096, 30.0)])
def test_heartbeats_may_wait_behind_large_tensors(sequences, silence_s):
    settings = ledger_settings(wide_run(direct=True, sequences=sequences))
    detector = Ledger(TRAINER, 1, settings, random.Random(0))._detector
    detector.heard(0.0, MEMBER)
    assert not detector.suspects(silence_s - 0.1, MEMBER)
    assert detector.suspects(silence_s + 0.1, MEMBER)
    detector.down(MEMBER)
    assert detector.suspects(0.0, MEMBER)


def test_a_push_outlasts_the_receivers_optimizer_step():
    async def main():
        async with open_swarm(wide_run(direct=True)) as swarm:
            node = await swarm.node(train=False)
            await node.serving.wait()
            transfer = node.peer.direct_transfer
            for step in (1, 2):
                work = dataclasses.replace(CALL, step=step)
                transfer.keep(node.peer_id, work, "pushed", (to_wire(torch.zeros(step)),))
            node.peer.host.open_step(2)
            assert transfer.used_bytes == 8

    virtual_time.run(main)


def test_large_tensors_take_turns_and_end_with_their_peer():
    lanes, ended = Lanes(10 << 20), []

    async def transfer(peer):
        with trio.CancelScope() as scope:
            async with lanes.turn(peer, scope):
                await trio.sleep(10)
        ended.append((peer, trio.current_time()))

    async def main():
        async with trio.open_nursery() as nursery:
            for peer in "aaabbb":
                nursery.start_soon(transfer, peer)
            await trio.sleep(4)
            lanes.abandon(lambda peer: peer == "b")
        await trio.sleep(100)
        assert lanes.busy_seconds == 20

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert ended == [("b", 4)] * 3 + [("a", 10)] * 2 + [("a", 20)]
