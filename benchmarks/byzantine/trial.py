"""One training run of real peers, some of which may attack."""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass, replace

import torch
import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.swarm.collective.defences.base import Defence
from murmura.swarm.collective.defences.screening import Screening
from testkit.attacks.malicious import ATTACKS, Attack, Conspiracy
from testkit.virtual.swarm import Machine, Node, Swarm, simulate


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    run: RunSpec
    honest: int
    malicious: int = 0
    attack: str = ""
    defended: bool = True
    """Otherwise the mean is plain and untested."""
    texts: tuple[str, ...] = ("",)
    """The honest peers take these in turn."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    loss: float
    """The worst of the honest peers' final models."""
    honest_share: float
    """Of the run's budget, the part that honest peers trained."""
    rounds: int
    rejected: int
    honest_refused_share: float
    """Of the honest updates, what honest peers left out of their shards or groups."""
    honest_blamed: int
    attackers_suspended: int
    seconds: float
    cpu_ratio: float
    """All CPU time over that of the training steps, which cancels the machine's noise."""


def train(trial: Trial) -> Outcome:
    torch.set_num_threads(1)
    torch.manual_seed(trial.run.seed)
    logging.disable(logging.WARNING)
    table = replace(trial.run.table, peers_to_start=trial.honest + trial.malicious)
    table = table if trial.defended else replace(table, aggregate="mean")
    run = replace(trial.run, table=table, training=replace(trial.run.training, evaluate_every=0))
    return simulate(run, lambda swarm: _train(swarm, trial))


async def _train(swarm: Swarm, trial: Trial) -> Outcome:
    conspiracy = Conspiracy(ATTACKS[trial.attack] if trial.attack else Attack())

    def machine(number: int) -> Machine:
        def prepare(node: Node) -> None:
            node.peer.defence = node.peer.defence if trial.defended else Defence()
            (conspiracy.watch if number < trial.honest else conspiracy.corrupt)(node)

        return Machine(data=trial.texts[number % len(trial.texts)], prepare=prepare)

    nodes = await swarm.add({n: machine(n) for n in range(trial.honest + trial.malicious)})
    honest = nodes[: trial.honest]
    started_s = time.process_time()
    screenings = [n.peer.defence for n in honest if isinstance(n.peer.defence, Screening)]
    names = {node.me for node in honest}
    refused = set()
    named = set[PeerID]()
    while not all(node.peer.finished or node.peer.divergence.halted for node in honest):
        await trio.sleep(0.05)
        for trust in (screening.trust for screening in screenings):
            refused |= {(peer, trust, trust.rounds) for peer in trust.ignored & names}
            named |= trust.suspended
    cpu_s = time.process_time() - started_s
    training = swarm.run.training
    samples = max(sum(node.accepted[name] for name in names) for node in honest)
    pairings = sum(node.peer.core.state.rounds for node in honest) * (len(honest) - 1)
    return Outcome(
        loss=max(node.loss for node in {node.replica.base: node for node in honest}.values()),
        honest_share=samples / (training.steps * training.batch),
        rounds=honest[0].peer.core.state.rounds,
        rejected=max((screening.rejected for screening in screenings), default=0),
        honest_refused_share=len(refused) / max(1, pairings),
        honest_blamed=len({peer for node in honest for peer in node.guard.faults()} & names),
        attackers_suspended=len(named - names),
        seconds=trio.current_time(),
        cpu_ratio=cpu_s / sum(node.learner.training_cpu_s for node in nodes),
    )
