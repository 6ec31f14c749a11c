"""The search for faulty work in a large group, with a real model's loss."""

import random
from pydoc_data.topics import topics
from types import SimpleNamespace

import pytest
import torch

from murmura.protocols.collective.scores import Scale
from murmura.protocols.collective.trust import Trust
from murmura.swarm.collective.defences.examination import Examination
from testkit.attacks.small_run import small_run
from testkit.virtual.crowd import attributed, credited
from testkit.virtual.swarm import Machine, simulate
from tests.sim.collective.world import peer

pytestmark = [pytest.mark.trio, pytest.mark.slow]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """Return a node in the middle of a run, and an honest update."""

    async def script(swarm):
        (node,) = await swarm.add({0: Machine()})
        await swarm.until(lambda: node.replica.version > 60)
        node.learner.train_batch()
        return node, node.replica.outer.parameters - node.learner.flat.detach()

    return simulate(small_run(tmp_path_factory.mktemp("run")), script)


def blamed(trained, members, seed, *, owners=(), senders=()):
    """Return the members that the last one blames, and the cost in whole batches."""
    node, update = trained
    torch.manual_seed(seed)
    group = tuple(map(peer, range(members)))
    size = len(update) // members
    shards = [slice(index * size, (index + 1) * size) for index in range(members)]
    shards.append(shards.pop(members // 2))  # the last one has only unused tokens
    mean = update.clone()
    for owner in owners:
        mean[shards[owner]] += 10 * torch.randn(size)
    sent = [update[shards[-1]] + 200 * (n in senders) * torch.randn(size) for n in range(members)]
    mean[shards[-1]] = torch.stack(sent).mean(0)
    inputs = SimpleNamespace(chunks_of=lambda member: [(shards[-1], sent[member])])
    averaged = SimpleNamespace(
        group=group, vector=mean, summed=[(shard,) for shard in shards], inputs=inputs
    )
    scale = Scale(own=1.0, recent=1.0, parameters=1.0)
    exam = Examination(group[-1], 0, update, scale, claim_of=id, trust=Trust(group[-1]), track=None)
    exam.objection = "the mean raises the loss"
    node.learner.thread.owed_s = 0.0
    found = exam.attribute(averaged, node.peer.defence._scorer, 2, random.Random(seed))
    batches = 3 * node.learner.thread.owed_s / node.learner.cost.step_s(8)
    return {group.index(member) for member in found} - {members - 1}, batches


@pytest.mark.parametrize("members", [16, 64])
def test_one_false_sum_costs_a_few_batches_in_any_group(trained, members):
    for seed in range(4):
        found, batches = blamed(trained, members, seed, owners=[members // 2])
        assert found == {members // 2}
        assert batches < 16
        assert not blamed(trained, members, seed)[0]


@pytest.mark.parametrize("role", ["owners", "senders"])
def test_several_faulty_members_are_found_and_no_other(trained, role):
    results = [blamed(trained, 16, seed, **{role: (7, 8, 9)})[0] for seed in range(8)]
    assert set().union(*results) == {7, 8, 9}
    assert results.count({7, 8, 9}) > 4


def test_a_group_continues_within_two_rounds_of_an_attack():
    found = attributed(0, 10, "scaled")
    assert found["rounds"] <= 2
    assert not found["honest_blamed"]


def test_a_member_cannot_escape_suspension_by_missing_the_repeated_round():
    found = attributed(7, 10, "false_sums_then_absent")
    assert found["means_rejected"] == 1
    assert found["rounds"] <= 2
    assert not found["honest_blamed"]


def test_rare_tokens_get_no_member_of_a_large_group_blamed(tmp_path):
    text = tmp_path / "reference.txt"
    text.write_text("\n".join(topics.values()), encoding="utf-8")
    assert credited(2, peers=20, rounds=14, data=text)["credited_of_20"] == 20


def test_a_large_group_suspends_a_member_that_only_reverses_its_update():
    found = attributed(1, 12, "flipped")
    assert found["rounds"] <= 8
    assert not found["honest_blamed"]
