"""A peer that restarts within a round does not train its samples again."""

import random

import pytest

from murmura.protocols.collective.adaptive.planning import adaptive_collective
from murmura.protocols.collective.plan import Plan, Share, member_name
from murmura.protocols.collective.recipe import RECIPES, Budget
from murmura.protocols.collective.rounds import Fragment
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.state import PeerOptions
from murmura.protocols.ids import PeerID

OWN = PeerID(b"own")


@pytest.mark.parametrize("done", [80, 84])
@pytest.mark.parametrize("steps", [1, 2, 3])
def test_it_continues_after_its_last_batch(done, steps):
    """Uneven rounds leave `done` between two global batches."""
    share = Share(name=member_name(OWN), batch=8, target=40, start=100, count=40)
    plan = Plan(version=15, done=done, cursor=140, shares=(share,))
    core = adaptive_collective(
        OWN,
        CollectiveSpec(recipe="pretraining"),
        Budget(100, 8, RECIPES["pretraining"]),
        PeerOptions(
            rng=random.Random(0),
            founds=False,
            kept=True,
            step=10 + steps,
            fragments=[Fragment(version=10, trained=steps, plan=plan)],
        ),
    )
    assert core.planning.assignment.work.samples == 8 * steps
    assert core.planning.assignment.work.assigned == (range(100 + 8 * steps, 140),)
