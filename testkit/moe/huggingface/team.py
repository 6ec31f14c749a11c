"""A trunk and its experts on three nodes, without placement or gossip."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from unittest import mock

import torch
import trio

from murmura.moe.calls.layer_calls import LayerCalls
from murmura.moe.calls.layer_host import LayerHost
from murmura.moe.calls.samples import Samples
from murmura.moe.huggingface.rows import Rows
from murmura.moe.trunk.architecture import architecture_of
from murmura.moe.trunk.layer_client import LayerClient
from murmura.moe.trunk.layer_trainer import LayerTrainer
from murmura.protocols.moe.layer_calls import LAYER_LIMITS, LAYER_SERVICE
from murmura.protocols.moe.settings import grids_of
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.calls import Answer, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.training.learner.task import open_task
from testkit.moe.huggingface.runs import published_run
from testkit.moe.nodes import PATIENT, SGD, Node, nodes, until_known
from testkit.patience import PATIENCE_S

OWNERS = (0, 1, 1, 2)
"""The node of each expert in every layer. The first one trains."""


def plain_run(folder):
    """Return a run whose updates are proportional to the gradients."""
    run = published_run(folder)
    model = replace(run.model, mixture=replace(run.model.mixture, balance=0.5))
    return replace(
        run,
        model=model,
        table=replace(run.table, microbatches=2),
        optimizer=replace(SGD, clip_norm=0.0, warmup_steps=0),
    )


class Team:
    def __init__(self, run: RunSpec, members: Sequence[Node], device: str) -> None:
        self.device = device
        self.run = run
        self.nodes = members
        self.architecture = architecture_of(run)
        self.faulty = set()
        self.hosts = [
            LayerHost(run, node.peer.server, node.compute, is_faulty=self.faulty.__contains__)
            for node in members
        ]
        self.samples = Samples(
            run.model.width, is_kept=lambda source: True, is_faulty=lambda host: False
        )
        first = members[0]
        calls = LayerCalls(
            me=first.me,
            peer=first.peer,
            local=self.hosts[0],
            resources=Resources(first.caller, first.compute, first.compute),
            samples=self.samples,
            withholding=mock.Mock(),
            suspect=first.failed.append,
            deadline_s=PATIENCE_S,
        )
        self.client = LayerClient(calls)
        self.experts = {}

    async def host(self, node: int, uid: ExpertUID, generation: int = 1) -> None:
        module = self.architecture.build_expert(uid)
        row = (self.run.model.width,)
        self.experts[uid] = await self.nodes[node].peer.host(
            uid,
            lambda: module,
            self.run.optimizer,
            row=row,
            generation=generation,
            device=self.device,
        )

    async def answer_with(self, node: int, answer: Callable[[Incoming], Awaitable[Answer]]) -> None:
        endpoint = Endpoint(answer, lambda peer: LAYER_LIMITS)
        await self.nodes[node].endpoints.open({LAYER_SERVICE: endpoint})

    def rows(self, *choices):
        """Return five rows that all choose these experts."""
        x = torch.randn(5, self.run.model.width, generator=torch.Generator().manual_seed(0))
        return Rows(torch.tensor([choices] * 5), torch.full((5, 2), 0.5), x)

    def expert(self, index):
        return self.experts[self.hosts[0].uids[0][index]]

    def train_step(self):
        """Return the loss, and the whole model's parameters afterwards."""
        trainer = LayerTrainer(self.run, self.client, None)
        learner = trainer.build_learner(open_task(self.run).text, salt=b"", device=self.device)
        loss = learner.train_batch().loss
        learner.workers.close()
        return loss, self.architecture.assemble(
            learner.hosted.parameters(), lambda uid: self.experts[uid].hosted.parameters()
        )


def play(run, script, owners=OWNERS, device="cpu"):
    async def main():
        with trio.fail_after(PATIENCE_S):
            async with nodes(3, settings=PATIENT) as (_, members):
                team = Team(run, members, device)
                for index, host in enumerate(team.hosts):
                    await team.answer_with(index, host.answer)
                for grid in grids_of(run):
                    for uid, owner in zip(grid.uids(), owners, strict=True):
                        await team.host(owner, uid)
                    await until_known(members[0], len(grid), grid)
                return await script(team)

    return trio.run(main)


def error_of(found, wanted):
    return float((found - wanted).norm().detach() / wanted.norm().detach())
