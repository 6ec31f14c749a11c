"""Gossip with a model that is large for the memory or for the link."""

import torch
import trio

from murmura.protocols.gossip.messages import PushAnswer, encode_message
from murmura.protocols.gossip.settings import GossipSpec
from murmura.swarm.gossip import peer, sending
from murmura.swarm.gossip.arithmetic import average_, moments
from murmura.swarm.gossip.table import Table
from murmura.swarm.runtime.calls import Answer, Guard, GuardLimits, Service
from tests.swarm.gossip import gossip_peers
from tests.swarm.resident import Allocations


def test_a_push_may_exceed_the_default_byte_budget(tmp_path, monkeypatch):
    limits = GuardLimits(bytes_per_peer_max=256, bytes_max=1024)
    monkeypatch.setattr(gossip_peers, "Guard", lambda: Guard(limits))

    async def script(scene):
        assert await scene.verdict(scene.push(), scene.model()) == "taken"

    gossip_peers.play(tmp_path, script)


def test_the_first_push_gets_time_for_its_bytes(tmp_path, monkeypatch):
    monkeypatch.setattr(sending, "_FIRST_PUSH_S", 2.0)
    monkeypatch.setattr(sending, "_SMALL_PUSH_BYTES", 1000)
    monkeypatch.setattr(sending, "_PUSH_BYTES_PER_S", 500)

    async def take(incoming):
        return Answer(encode_message(PushAnswer("taken")))

    async def script(scene):
        host = scene.caller._host
        await Service(host, peer.GOSSIP_SERVICE, answer=take, accept=lambda *_: None).start()
        host._network.link(scene.own, host.peer_id).bytes_per_s = scene.model().nbytes / 4
        scene.peer.contacts_found((host.peer_id,))
        await trio.sleep(7)
        assert scene.peer.core.neighbourhood.current[host.peer_id].sent

    gossip_peers.play(tmp_path, script, known=False)


def test_averaging_allocates_no_vector():
    table = Table.of_shapes([("w", (100_000,))])
    own, base, other = torch.randn(3, 100_000)
    with Allocations(above=50_000) as allocations:
        done = average_(own, [other], [moments(other, table)], table, GossipSpec(), base=base)
    assert not done.refused
    assert not allocations.sizes
