"""A run may wait for more peers than its topology gives each as neighbours."""

import random

import pytest

from murmura.protocols.core import ContactsFound
from murmura.protocols.gossip.events import TrainBatch
from murmura.protocols.gossip.gossip import Gossip
from murmura.protocols.gossip.pushes import ModelLayout
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.moe.settings import MoeSpec
from testkit.fakes.signer import SeededSigner


@pytest.mark.parametrize(
    "spec",
    [
        GossipSpec(neighbours="ring", neighbours_to_start=11),
        MoeSpec(nodes_to_start=12, trunk_codec="e3m0").averaging(),
    ],
    ids=["ring", "moe trunk"],
)
def test_training_starts_with_the_last_awaited_peer(spec):
    own, *others = (SeededSigner(number).peer_id for number in range(12))
    layout = ModelLayout(digest=bytes(32), part_elements=(4,))
    core = Gossip(own, spec, layout, seed=0, epoch=1, rng=random.Random(0), founds=True, waits=True)
    core.start(0.0)
    assert TrainBatch() not in core.handle(ContactsFound(1.0, tuple(others[1:])))
    assert TrainBatch() in core.handle(ContactsFound(2.0, tuple(others)))
