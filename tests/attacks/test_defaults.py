"""Real peers of a run that is not verified, with attackers among them, in virtual time."""

from dataclasses import replace

import pytest
import trio

from murmura.protocols.collective.recipe import Cost
from murmura.protocols.run import AdamWSpec, DigitsSpec
from murmura.swarm.collective.defences.base import Defence
from murmura.swarm.collective.defences.screening import VOTES_SERVICE
from testkit.attacks.defended import EARLIER, assert_one_model, attacked
from testkit.attacks.malicious import ATTACKS, Attack, noise, scaled
from testkit.attacks.small_run import small_run, write_text
from testkit.virtual.swarm import Machine, simulate

pytestmark = pytest.mark.trio

LEARNED = 1.1
"""A loss on the small text. It starts at 5.5, and honest peers reach about 0.9."""


GROSS = {
    "scaled": ATTACKS["scaled"],
    "noise": Attack(update=noise(1e20)),
    "sums": ATTACKS["false_sums"],
    "claims": Attack(update=scaled(-20), claims=True, votes=True),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", GROSS)
@pytest.mark.parametrize("honest", [1, 2])
def test_a_plain_mean_is_protected_too(name, honest):
    nodes, attackers, named = attacked(EARLIER, GROSS[name], honest)
    assert_one_model(nodes, below=0.6)
    assert named == attackers


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["sums", "claims"])
@pytest.mark.parametrize("seed", [0, 2, 3])
def test_an_attacker_that_returns_when_updates_are_small_does_no_harm(name, seed):
    """Its shard is then within the size limits, and each round's damage within the loss margin."""
    nodes, attackers, named = attacked(replace(EARLIER, seed=seed), GROSS[name], honest=3)
    assert_one_model(nodes, below=0.6)
    assert named == attackers


def skewed(alpha, steps):
    """Each of four members has its own distribution of labels."""
    return replace(
        EARLIER,
        data=DigitsSpec(kind="digits", partition="dirichlet", alpha=alpha, partitions=4),
        model=replace(EARLIER.model, width=64),
        training=replace(EARLIER.training, steps=steps),
        optimizer=replace(EARLIER.optimizer, lr=3e-3),
    )


@pytest.mark.slow
@pytest.mark.guard
def test_flipped_sums_are_found_although_the_data_differs():
    nodes, attackers, named = attacked(skewed(alpha=0.5, steps=150), ATTACKS["flipped_sums"])
    assert_one_model(nodes, below=0.6)
    assert named == attackers


@pytest.mark.slow
def test_members_with_very_different_labels_are_not_named():
    nodes, _, named = attacked(skewed(alpha=0.1, steps=300), Attack(), honest=4, malicious=0)
    assert not named
    assert not any(node.peer.defence.rejected for node in nodes)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["scaled", "sums", "claims"])
def test_these_attacks_ruin_an_unprotected_run(name):
    nodes, _, _ = attacked(EARLIER, replace(GROSS[name], rounds=range(4, 8)), 1, defended=False)
    assert nodes[0].loss > 2
    assert not nodes[0].peer.finished


@pytest.mark.slow
@pytest.mark.guard
@pytest.mark.parametrize("honest", [1, 2])
def test_a_peer_that_fails_once_works_again(honest):
    nodes, attackers, named = attacked(
        EARLIER, Attack(update=scaled(-1000), rounds=range(3, 4)), honest
    )
    assert named == attackers <= set(map(str, nodes[0].peer.last_group))
    assert_one_model(nodes, below=0.6)


@pytest.mark.parametrize("peers", [2, 3])
@pytest.mark.sampled
@pytest.mark.guard
def test_a_diverged_peer_discards_its_work_and_takes_the_sound_model(peers):
    async def script(swarm):
        nodes = await swarm.add(dict.fromkeys(range(peers), Machine()))
        await swarm.until(lambda: nodes[0].peer.core.state.step == 22)
        nodes[0].learner.flat.detach().mul_(-1000)
        await swarm.finish(nodes)
        return nodes

    nodes = simulate(replace(EARLIER, table=replace(EARLIER.table, peers_to_start=peers)), script)
    assert [node.peer.core.state.rollbacks for node in nodes] == [1] + [0] * (peers - 1)
    assert_one_model(nodes, below=0.6)


@pytest.mark.slow
@pytest.mark.guard
def test_a_minority_cannot_reject_a_mean_or_suspend_anybody():
    nodes, _, named = attacked(EARLIER, ATTACKS["false_votes"], honest=3, malicious=2)
    assert not named
    assert [node.peer.core.state.rounds for node in nodes] == [20] * 3


def test_members_without_the_votes_service_delay_nobody():
    def earlier_release(node):
        node.peer.defence = Defence()
        assert VOTES_SERVICE not in node.peer.wire()

    async def script(swarm):
        old = Machine(prepare=earlier_release)
        await swarm.finish(await swarm.add({0: Machine(), 1: old, 2: old}))
        return swarm.nodes

    run = replace(EARLIER, table=replace(EARLIER.table, peers_to_start=3))
    assert_one_model(simulate(run, script, timeout_s=100), below=0.6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "flipped",
        "one_layer",
        pytest.param("little_is_enough_2", marks=pytest.mark.guard),
        "noisy_sums",
        "false_claims",
        pytest.param("combined", marks=pytest.mark.guard),
    ],
)
def test_subtle_attackers_are_named_and_use_little_of_the_budget(tmp_path, name):
    run = small_run(tmp_path)
    assert run.table.aggregate == "clip"
    nodes, attackers, named = attacked(run, ATTACKS[name])
    assert_one_model(nodes, below=LEARNED)
    assert named == attackers
    if name != "one_layer":  # only one shard's owner sees it, and the rest is honest work
        assert sum(nodes[0].accepted[node.me] for node in nodes) > 0.8 * 8 * run.training.steps


@pytest.mark.slow
@pytest.mark.guard
def test_a_ruined_model_of_the_only_other_peer_is_not_adopted(tmp_path):
    async def script(swarm):
        sound, other = await swarm.add(dict.fromkeys(range(2), Machine()))
        await swarm.until(lambda: sound.peer.core.state.rounds > 5)
        other.peer.contacts_found(())  # it continues alone, and so gets ahead
        other.learner.idles = True
        other.replica.outer.parameters.normal_(std=0.3)
        other.replica.take_outer(0)
        await swarm.finish([sound])
        return sound, other

    sound, other = simulate(small_run(tmp_path, peers_to_start=2), script)
    assert sound.peer.defence.trust.records[other.me].reason == "its model was refused"
    assert sound.loss < LEARNED


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["muon", "equal", "adamw", "own data"])
def test_unequal_machines_latecomers_and_other_texts_keep_their_say(tmp_path, kind):
    run, texts = small_run(tmp_path, steps=600, peers_to_start=3), [""] * 5
    if kind == "adamw":
        run = replace(
            run, optimizer=AdamWSpec(lr=3e-3), table=replace(run.table, recipe="fine-tuning")
        )
    if kind == "own data":
        run = small_run(tmp_path, own_data=True, members=3)
        other = write_text(tmp_path / "other.txt", ["模型", "训练", "数据", "1234", "{}"])
        texts = [str(tmp_path / "text.txt")] * 4 + [str(other)]
    run = replace(run, table=replace(run.table, spares=False))  # slow latecomers must train too
    costs = [Cost(0.01, 0.02), Cost(0.05), Cost(0.08, 0.01), Cost(0.05, 0.05), Cost(0.02)]
    costs = [Cost(0.05)] * 5 if kind == "equal" else costs
    machines = [Machine(cost=cost, data=text) for cost, text in zip(costs, texts, strict=True)]

    async def script(swarm):
        first, *_ = await swarm.add(dict(enumerate(machines[:3])))
        await swarm.until(lambda: first.peer.core.state.step > run.training.steps / 5)
        await swarm.add(dict(enumerate(machines[3:], 3)))
        while not first.peer.finished:
            await trio.sleep(0.1)
            assert not any(node.peer.defence.suspects() for node in swarm.nodes)
        assert not any(node.peer.defence.rejected for node in swarm.nodes)
        assert len(first.peer.last_group) == 5

    simulate(run, script)
