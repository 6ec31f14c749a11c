"""A run with one row per step does not blame a member for the loss of one row."""

import random
from types import SimpleNamespace

import pytest
import torch

from murmura.protocols.collective.scores import SAME_DATA
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.defences.scoring import Scorer
from murmura.swarm.collective.replica.replica import Replica
from testkit.swarm.collective.replicas import born


@pytest.mark.parametrize("is_harmful", [False, True])
def test_a_verdict_on_one_row_is_confirmed_on_more(is_harmful):
    outer = Replica(born().learner, CollectiveSpec()).outer
    update = torch.ones_like(outer.parameters)

    def scorer():
        losses = iter([3.0, *[3.0 if is_harmful else 0.5] * 8])
        evaluator = SimpleNamespace(
            batches=lambda _: SimpleNamespace(x=[0], loss=next(losses)),
            score=lambda values, batch: 1.0 if values.equal(outer.parameters) else batch.loss,
        )
        return Scorer(outer, evaluator, SAME_DATA, random.Random(0))

    assert scorer().test(0, update, 0 * update, strict=True).mean == is_harmful
    assert scorer().is_worse(0, update, SAME_DATA) == is_harmful
