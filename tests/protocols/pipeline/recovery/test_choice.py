"""Nodes with several stages of one step resume with those that the run needs."""

import itertools

from hypothesis import given
from hypothesis import strategies as st

from murmura.protocols.pipeline.recovery.choice import choose_offers
from murmura.protocols.pipeline.recovery.restart_messages import Offer
from testkit.protocols.pipeline.swarm import peer_ids


def choose(disks):
    offers = {
        peer: [Offer(stage, 7, 0, b"l" * 32, b"r" * 32) for stage in stages]
        for peer, stages in zip(peer_ids(len(disks)), disks, strict=True)
    }
    chosen = choose_offers(offers)
    return tuple(chosen[peer].stage for peer in offers)


def test_a_spare_replica_frees_the_only_holder_of_a_stage():
    assert choose([[0], [0, 1], [1, 2]]) == (0, 1, 2)


@given(st.lists(st.lists(st.integers(0, 4), min_size=1, max_size=3), min_size=1, max_size=5))
def test_no_other_choice_covers_more_stages_and_nobody_moves_in_vain(disks):
    chosen = choose(disks)
    choices = list(itertools.product(*disks))
    assert chosen in choices
    assert len(set(chosen)) == max(len(set(choice)) for choice in choices)
    assert chosen == choices[0] or len(set(chosen)) > len(set(choices[0]))
