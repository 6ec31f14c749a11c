"""Spot checks on a real model, in virtual time: a peer that claims 100 times the speed joins."""

import random
import string
from dataclasses import replace

import pytest
import torch
import trio

from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.recipe import Cost
from testkit.attacks.malicious import Attack, Conspiracy, noise, scaled
from testkit.attacks.small_run import write_text
from testkit.virtual.runs import new_file, parsed
from testkit.virtual.swarm import Machine, simulate

ROUNDS = 25
SLOW, FAST = Cost(0.5), Cost(0.005)


def boosts(folder, peers, attack=None):
    """Return the fast peer's boost in each round. The text has rare words, as a real one does."""
    rng = random.Random(0)
    words = ["".join(rng.choices(string.ascii_letters, k=5)) for _ in range(20_000)]
    size = {"layers": 1, "width": 32, "heads": 2}
    run = parsed(new_file(write_text(folder / "text.txt", words), size, context=32, tokens=300_000))
    run = replace(
        run,
        table=replace(run.table, peers_to_start=peers),
        training=replace(run.training, evaluate_every=0, evaluation_samples=8),
    )
    slow, fast = Machine(cost=SLOW), Machine(cost=FAST)
    if attack:
        conspiracy = Conspiracy(replace(attack, trains=False, rounds=range(1 << 30)))
        slow, fast = (
            replace(slow, prepare=conspiracy.watch),
            replace(fast, prepare=conspiracy.corrupt),
        )

    async def script(swarm):
        first, *_ = await swarm.add(dict.fromkeys(range(peers), slow))
        core, found = first.peer.core, {}
        await swarm.until(lambda: core.state.step > 30)
        (joiner,) = await swarm.add({9: fast})
        while len(found) < ROUNDS and not core.finished:
            await trio.sleep(0.25)
            if share := core.planning.assignment.plan.share_of(member_name(joiner.me)):
                found[core.state.rounds] = share.boost
        return list(found.values())

    torch.manual_seed(0)
    return simulate(run, script, timeout_s=1e5)


@pytest.mark.slow
@pytest.mark.parametrize("peers", [1, 3])
def test_a_fast_peer_that_trains_is_used_fully(tmp_path, peers):
    assert max(boosts(tmp_path, peers)) == pytest.approx(100 / 8)


def replayed():
    sent = []

    def forge(own, honest, node):
        sent.append(honest[0].clone())
        return sent[max(0, len(sent) - 2)]

    return forge


FORGED = {
    "zero": lambda: scaled(0),
    "tiny": lambda: noise(1e-3),
    "random": lambda: noise(0.5),
    "replayed": replayed,
    "copied": lambda: lambda own, honest, node: honest.mean(0),
    "extrapolated": lambda: lambda own, honest, node: 2 * honest.mean(0),
}


@pytest.mark.slow
@pytest.mark.guard
@pytest.mark.parametrize("name", FORGED)
def test_an_accepted_update_without_training_earns_nothing(tmp_path, name):
    """In a pair, where no other defence compares the updates."""
    assert boosts(tmp_path, 1, Attack(update=FORGED[name]())) == [1.0] * ROUNDS
