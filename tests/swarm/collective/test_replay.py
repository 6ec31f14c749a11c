"""Catching up with the default method, among real peers in virtual time."""

from dataclasses import replace

import pytest
import torch
import trio

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.models.state_calls import STATE_SERVICE
from murmura.swarm.collective import replay
from murmura.swarm.collective.replica.replica import Replica
from testkit.attacks.defended import EARLIER, assert_one_model
from testkit.swarm.collective.replicas import born
from testkit.virtual.swarm import Machine, simulate
from tests.swarm.resident import treat_as_large


@pytest.mark.sampled
@pytest.mark.trio
@pytest.mark.parametrize(
    ("codec", "fragments", "on_disk"), [("e3m0", 1, False), ("int8", 2, False), ("e3m0", 1, True)]
)
def test_a_peer_joins_although_its_download_takes_longer_than_a_round(
    monkeypatch, codec, fragments, on_disk
):
    if on_disk:
        treat_as_large(monkeypatch, block_elements=4096)
        monkeypatch.setattr(replay, "_SPARE_BYTES", 0)
    table = replace(EARLIER.table, codec=codec, fragments=fragments, peers_to_start=3)
    run = replace(
        EARLIER,
        table=table,
        model=replace(EARLIER.model, layers=3, width=256),
        training=replace(EARLIER.training, steps=150),
    )
    slow = Machine(upload_bytes_s=50e3 / fragments)

    async def script(swarm):
        first, *_ = await swarm.add(dict.fromkeys(range(3), slow))
        await swarm.until(lambda: first.peer.core.state.step >= 20)
        round_s = trio.current_time() / (20 / table.local_steps)
        state_bytes = sum(vector.nbytes for vector in first.replica.outer.vectors().values())
        assert state_bytes / fragments / slow.upload_bytes_s > round_s
        (late,) = await swarm.add({3: slow})
        await swarm.finish(swarm.nodes)
        assert STATE_SERVICE in late.peer._caller.statistics().services
        assert late.peer.sync.replay.rounds_replayed
        assert late.peer.core.state.rounds >= 10 * fragments
        assert_one_model(swarm.nodes, below=1.0)  # it starts at 2.3

    simulate(run, script)


@pytest.mark.trio
@pytest.mark.parametrize("method", ["diloco", "lion"])
@pytest.mark.sampled
def test_a_new_peer_does_not_replay_rounds_on_its_own_initial_parameters(method):
    run = replace(EARLIER, table=replace(EARLIER.table, method=method, peers_to_start=2))

    def initialize_differently(node):
        node.replica.outer.parameters.mul_(2)
        node.replica.take_outer(0)

    async def script(swarm):
        first, _ = await swarm.add(dict.fromkeys(range(2), Machine()))
        await swarm.until(lambda: first.peer.core.state.rounds >= 2)
        await swarm.add({2: Machine(prepare=initialize_differently)})
        await swarm.finish(swarm.nodes)
        assert_one_model(swarm.nodes, below=2.0)

    simulate(run, script)


@pytest.mark.parametrize(
    ("method", "codec", "expected"),
    [("diloco", "e3m0", True), ("diloco", "float32", False), ("lion", "float32", True)],
)
def test_rounds_are_kept_only_if_they_are_compressed(method, codec, expected):
    replica = Replica(born().learner, CollectiveSpec(method=method, codec=codec))
    assert replay.can_replay(replica) == expected


def test_a_copy_of_the_outer_state_treats_running_statistics_alike():
    replica = Replica(born().learner, CollectiveSpec())
    layout = replica.learner.hosted.layout
    replica.outer.has_statistics([layout.pieces[0].name], layout)
    copied = replica.outer.shared_copy()
    for outer in (replica.outer, copied):
        outer.step(0, torch.ones_like(outer.parameters))
    assert torch.equal(copied.parameters, replica.outer.parameters)
