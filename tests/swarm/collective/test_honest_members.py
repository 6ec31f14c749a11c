"""What an honest member may send without being blamed, and where that ends."""

import functools
import random
from types import SimpleNamespace

import pytest
import torch

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective import claims
from murmura.protocols.collective.scores import Scale
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.trust import Trust
from murmura.swarm.collective.defences.examination import Examination, Track
from murmura.swarm.collective.defences.screening import Screening
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.runtime.averaging.sketch import Sketcher
from testkit.swarm.collective.replicas import born
from tests.sim.collective.world import peer

ROUND_STEPS = 8
GROUP = tuple(map(peer, range(4)))


def examination(update, track=None):
    scale = Scale(own=1.0, recent=1.0, parameters=1.0)
    claim_of = functools.partial(claims.by_steps, ROUND_STEPS)
    me = GROUP[0]
    return Examination(me, 0, update, scale, claim_of=claim_of, trust=Trust(me), track=track)


@pytest.mark.parametrize(
    ("steps", "factor", "is_blamed"), [(1, 0, False), (2, 0, True), (1, -5, True)]
)
def test_a_member_without_work_may_complete_a_group(steps, factor, is_blamed):
    update = torch.randn(4000, generator=torch.Generator().manual_seed(0))
    shards = [slice(start, start + 1000) for start in range(0, 4000, 1000)]
    members = [Member(each, steps if each == GROUP[-1] else ROUND_STEPS, 0.0) for each in GROUP]
    exam = examination(update, Track(Sketcher(0)))
    inputs = exam.inputs(members)
    inputs.admit(0, [each * update[shards[0]] for each in (1, 1, 1, factor)])
    summed = [(shard,) for shard in shards]
    exam.measure(
        SimpleNamespace(group=GROUP, members=members, vector=update, summed=summed, inputs=inputs)
    )
    assert list(exam.faults) == [GROUP[-1]] * is_blamed


@pytest.mark.parametrize(
    ("is_sharded", "members", "loss", "objects"),
    [(True, 2, 7.16, False), (True, 2, 12.0, True), (True, 3, 7.16, True), (False, 2, 7.16, True)],
)
def test_a_pair_allows_for_shards_on_other_subjects(is_sharded, members, loss, objects):
    replica = Replica(born().learner, CollectiveSpec())
    before = replica.outer.parameters
    evaluator = SimpleNamespace(
        batches=lambda _: SimpleNamespace(x=range(8)),
        score=lambda values, _: 6.74 if values.equal(before) else loss,
    )
    replica.learner = SimpleNamespace(evaluator=evaluator)
    data = SimpleNamespace(is_common_text=True, is_streamed=is_sharded)
    run = SimpleNamespace(data=data, training=SimpleNamespace(batch=8))
    screening = Screening(
        SimpleNamespace(me=GROUP[0], run=run, rng=random.Random(0)), None, replica
    )
    exam = examination(torch.zeros_like(before))
    averaged = SimpleNamespace(group=GROUP[:members], vector=torch.ones_like(before))
    exam.test(averaged, screening._scorer)
    assert bool(exam.objection) == objects
