"""The interval between pushes follows the link."""

from murmura.protocols.gossip.messages import PushAnswer
from murmura.protocols.gossip.neighbourhood import Neighbourhood
from murmura.protocols.gossip.pushes import PeerStatus, Pushes
from murmura.protocols.gossip.topology import Topology
from tests.protocols.gossip.peers import LAYOUT, peer


def pushing(link_share):
    neighbourhood = Neighbourhood(peer(0), Topology("full", degree=8, seed=0))
    neighbourhood.found(0.0, [peer(1), peer(2)])
    pushes = Pushes(neighbourhood, LAYOUT, link_share)
    assert pushes.has_room(0.0)
    pushes.owe_all()
    return pushes, pushes.due(100.0, PeerStatus(epoch=1, sequence=1, trained=1, averages=0))


def test_pushes_take_their_share_of_the_time_and_a_slow_neighbour_does_not_count():
    pushes, (fast, _) = pushing(0.25)
    assert not pushes.has_room(109.0)
    pushes.answered(110.0, fast.call, PushAnswer("taken"))
    assert not pushes.has_room(139.0)
    assert pushes.has_room(140.0)


def test_without_a_share_the_link_is_ignored():
    pushes, _ = pushing(0.0)
    assert pushes.has_room(100.0)
