"""Experts and their mixture layer on the simulated accelerator."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
import torch
import trio

from murmura.moe.calls.samples import ROWS_CHECKED, Source
from murmura.moe.huggingface.rows import Rows
from murmura.moe.trunk.layer import RemoteMixtureOfExperts
from murmura.protocols.moe.layer_calls import Microbatch
from murmura.protocols.moe.messages import Backward, Stepped
from testkit.moe.huggingface.runs import published_run
from testkit.moe.huggingface.team import error_of, plain_run, play
from testkit.moe.nodes import GRID, PATIENT, SGD, WIDTH, expert_of, in_thread, nodes, until_known
from testkit.moe.requests import FORWARD, UID, ask, refused, rows
from tests.devices.card import NAME

ROWS, WIDE = 1024, 128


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


@pytest.mark.parametrize("owners", [(0, 0, 0, 0), (0, 1, 1, 2)])
def test_overlapping_microbatches_and_their_experts_can_share_a_gpu(card, tmp_path, owners):
    run = plain_run(tmp_path)

    async def script(team):
        return (await in_thread(team.train_step))[1]

    on_gpu = play(run, script, owners=owners, device=NAME)
    for name, wanted in play(run, script, owners=owners).items():
        assert error_of(on_gpu[name], wanted) < 0.02, name


def remote_passes(card, run, device, sequences=1.0):
    """Return the results of both passes through one host's experts, their waits and copied bytes."""
    experts = run.table.grid[0]
    generator = torch.Generator().manual_seed(0)
    x, grad_y = torch.randn(2, ROWS, WIDE, generator=generator)
    choices = torch.arange(len(x))[:, None] % experts
    rows = Rows(choices, torch.ones(len(x), 1), x.to(device))
    with_gradient = replace(rows, grad_y=grad_y.to(device))

    def passes(client):
        tickets = {}
        y, versions = client.forward(0, rows, tickets)
        return y, *client.backward(0, with_gradient, versions, Microbatch(sequences, 0), tickets)

    async def script(team):
        await in_thread(passes, team.client)  # fills the codec's tables
        sources = [Source(uid, team.nodes[1].me, 1) for uid in team.hosts[1].uids[0]]
        team.samples.watched.update(sources)
        card.reset()
        results = await in_thread(passes, team.client)
        costs = card.waits, card.copied
        assert results[0].device == results[1].device == torch.device(device)
        assert all(len(team.samples.take(source)) == 2 for source in sources)
        steps = {team.expert(index).hosted.version for index in range(experts)}
        assert steps == {2 if sequences == run.training.batch else 0}
        sums = [team.expert(index).hosted.gradient() for index in range(experts)]
        return [each.cpu() for each in (*results, *sums)], *costs

    return play(run, script, owners=(1,) * experts, device=device)


@pytest.mark.parametrize(("activations", "bits"), [("bfloat16", 16), ("int8", 8), ("int4", 4)])
def test_rows_cross_the_bus_encoded_and_without_a_wait_for_each_expert(
    card, tmp_path, activations, bits
):
    """Every expert is sampled for a spot check, and none takes a step."""
    card.require_simulation()
    waits = {}
    for experts in (2, 8):
        (folder := tmp_path / str(experts)).mkdir()
        run = published_run(folder, hidden_size=WIDE, num_experts=experts, num_experts_per_tok=1)
        run = replace(run, table=replace(run.table, activations=activations))
        on_gpu, waits[experts], copied = remote_passes(card, run, NAME)
        # Four tensors leave a device and enter one, and the samples decode three of them again.
        # Indices and scales add less than three more. Sampled rows are five tensors in float32.
        assert copied < WIDE * (14 * ROWS * bits / 8 + 5 * 4 * experts * ROWS_CHECKED)
        assert max(map(error_of, on_gpu, remote_passes(card, run, "cpu")[0])) < 0.02
    assert waits[2] == waits[8] <= 40


def test_the_experts_of_a_call_step_without_a_wait_for_each(card, tmp_path):
    card.require_simulation()
    waits = {}
    for experts in (2, 8):
        (folder := tmp_path / str(experts)).mkdir()
        run = published_run(folder, hidden_size=WIDE, num_experts=experts, num_experts_per_tok=1)
        _, waits[experts], _ = remote_passes(card, run, NAME, float(run.training.batch))
    assert waits[2] == waits[8]
