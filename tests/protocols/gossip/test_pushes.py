"""The interval between pushes follows the link, and accepted pushes are counted."""

from murmura.protocols.gossip.events import PushAnswered, PushModel
from murmura.protocols.gossip.messages import PushAnswer
from murmura.protocols.gossip.neighbourhood import Neighbourhood
from murmura.protocols.gossip.pushes import ModelProgress, Pushes
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.gossip.topology import Topology
from testkit.protocols.gossip.peers import LAYOUT, QUARTERS, Driven, peer


def pushing(link_share):
    neighbourhood = Neighbourhood(peer(0), Topology("full", degree=8, seed=0))
    neighbourhood.found(0.0, [peer(1), peer(2)])
    pushes = Pushes(neighbourhood, LAYOUT, link_share)
    assert pushes.has_room(0.0)
    pushes.owe_all()
    return pushes, pushes.due(100.0, ModelProgress(epoch=1, sequence=1, trained=1, averages=0))


def test_pushes_take_their_share_of_the_time_and_a_slow_neighbour_does_not_count():
    pushes, (fast, _) = pushing(0.25)
    assert not pushes.has_room(109.0)
    pushes.answered(110.0, fast.call, PushAnswer("taken"))
    assert not pushes.has_room(139.0)
    assert pushes.has_room(140.0)


def test_without_a_share_the_link_is_ignored():
    pushes, _ = pushing(0.0)
    assert pushes.has_room(100.0)


def test_batches_are_unshared_until_a_neighbour_takes_a_snapshot_that_has_them():
    driven = Driven(GossipSpec(batches=2), others=1)
    for _ in range(5):
        driven.cycle()
    for verdict, unshared in (("old", 5), ("taken", 1)):
        (push,) = driven.wanted(PushModel)
        driven.feed(PushAnswered(0.0, push.call, PushAnswer(verdict)))
        assert driven.core.unshared_batches == unshared


def test_a_batch_is_shared_once_every_part_has_been_taken():
    driven = Driven(GossipSpec(push_share=0.25), layout=QUARTERS, others=1)
    for unshared in (1, 2, 3, 3, 3):
        driven.cycle()
        (push,) = driven.wanted(PushModel)
        driven.feed(PushAnswered(0.0, push.call, PushAnswer("taken")))
        assert driven.core.unshared_batches == unshared
