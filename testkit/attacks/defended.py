"""A run with the default defences, in which some members attack."""

from dataclasses import replace

import torch
import trio

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import AdamWSpec, DigitsSpec, MlpSpec, RunSpec, TrainingSpec
from murmura.swarm.collective.defences.base import Defence
from testkit.attacks.malicious import Conspiracy
from testkit.virtual.swarm import Machine, simulate

EARLIER = RunSpec(
    name="earlier",
    mode="collective",
    data=DigitsSpec(kind="digits", partitions=1),
    model=MlpSpec(kind="mlp", layers=2, width=16),
    training=TrainingSpec(batch=16, steps=100, evaluate_every=0),
    optimizer=AdamWSpec(lr=1e-2, warmup_steps=0),
    table=CollectiveSpec(local_steps=5, codec="e3m0", early_share=1.0),
)
"""A run file of an earlier release: a plain mean, and no recipe."""


def attacked(run, attack, honest=3, malicious=1, defended=True):
    """Return the honest nodes at the end, the attackers, and everybody who was ever named."""
    conspiracy, named = Conspiracy(attack), set()

    def prepare(role):
        def apply(node):
            node.peer.defence = node.peer.defence if defended else Defence()
            role(node)

        return Machine(prepare=apply)

    def has_ended(node):
        return node.peer.finished or (not defended and node.peer.divergence.halted)

    async def script(swarm):
        roles = [conspiracy.watch] * honest + [conspiracy.corrupt] * malicious
        nodes = await swarm.add(dict(enumerate(map(prepare, roles))))
        while not all(map(has_ended, nodes[:honest])):
            await trio.sleep(0.1)
            for node in nodes[:honest] if defended else ():
                named.update(row["peer_id"] for row in node.peer.defence.suspects())
        return nodes[:honest], {str(node.me) for node in nodes[honest:]}, named

    torch.manual_seed(0)
    table = replace(run.table, peers_to_start=honest + malicious)
    return simulate(replace(run, table=table), script)


def assert_one_model(nodes, below):
    first = nodes[0].replica.outer
    for node in nodes:
        torch.testing.assert_close(node.replica.outer.vectors(), first.vectors(), rtol=0, atol=0)
        assert not node.guard.faults()
    assert nodes[0].loss < below
