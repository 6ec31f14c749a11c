"""Experts and their mixture layer on the simulated accelerator."""

from __future__ import annotations

from functools import partial

import pytest
import torch
import trio

from murmura.moe.layer import RemoteMixtureOfExperts
from murmura.protocols.moe.messages import Backward, Stepped
from testkit.moe.huggingface.team import error_of, plain_run, play
from testkit.moe.nodes import GRID, PATIENT, SGD, WIDTH, expert_of, in_thread, nodes, until_known
from testkit.moe.requests import FORWARD, UID, ask, refused, rows
from tests.devices.card import NAME


async def host_on(node, device, uid=UID):
    return await node.peer.host(uid, partial(expert_of, uid), SGD, row=(WIDTH,), device=device)


@pytest.mark.parametrize(
    ("router", "k"), [("top-k", 2), ("x-moe", 1), ("x-moe", 2), ("compete", 2)]
)
def test_a_layer_and_its_experts_can_share_a_gpu(card, router, k):
    def differentiate(network, device):
        torch.manual_seed(0)
        layer = RemoteMixtureOfExperts(
            network, GRID, WIDTH, k=k, router=router, compete_share=0.5
        ).to(device)
        x = rows().to(device).requires_grad_()
        y = layer(x)
        assert y.device == layer.competition_loss.device == x.device
        (y.square().sum() + layer.balance + layer.competition_loss).backward()
        assert not layer.stats.gradients_missing
        return y.detach().cpu(), x.grad.cpu(), [each.grad.cpu() for each in layer.parameters()]

    async def main(device):
        async with nodes(2, settings=PATIENT) as (_, both):
            for index, uid in enumerate(GRID.uids()):
                await host_on(both[index % 2], device, uid)
            await until_known(both[0], len(GRID))
            return await in_thread(differentiate, both[0].peer.network, device)

    torch.testing.assert_close(trio.run(main, NAME), trio.run(main, "cpu"))


@pytest.mark.parametrize("backward", [False, True])
def test_rows_that_do_not_fit_are_computed_in_parts_with_the_same_result(card, backward):
    card.require_simulation()
    x = rows(200)
    call = (Backward(str(UID), 1, 0), x, rows(200, seed=2)) if backward else (FORWARD, x)

    async def main(device):
        async with nodes(2) as (_, (asker, host)):
            expert = await host_on(host, device)
            card.capacity = card.used + x.nbytes
            said, answer = await ask(asker, host, *call)
            assert said.version == int(backward)
            return answer, expert.hosted.parameters()

    torch.testing.assert_close(trio.run(main, NAME), trio.run(main, "cpu"))
    assert card.refused


def test_a_full_gpu_answers_busy_until_there_is_room(card):
    card.require_simulation()

    async def main():
        async with nodes(2) as (_, (asker, host)):
            await host_on(host, NAME)
            call = Backward(str(UID), 1, 0), rows(), rows()
            card.allocation_max = 0
            assert await refused(asker, host, *call) == "busy"
            card.reset()
            assert (await ask(asker, host, *call))[0] == Stepped(1, 1)

    trio.run(main)


def test_overlapping_microbatches_and_their_experts_can_share_a_gpu(card, tmp_path):
    run = plain_run(tmp_path)

    async def script(team):
        return (await in_thread(team.train_step))[1]

    on_gpu = play(run, script, owners=(0, 0, 0, 0), device=NAME)
    for name, wanted in play(run, script, owners=(0, 0, 0, 0)).items():
        assert error_of(on_gpu[name], wanted) < 0.02, name
