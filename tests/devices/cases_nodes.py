"""Whole nodes and scripts that train on the simulated accelerator."""

from __future__ import annotations

import shutil

import pytest
import torch

import murmura
from murmura.node.commands.script.attach import attach
from murmura.swarm.training.learner.sample import Turns
from testkit.contract import runs as contract_runs
from testkit.node.collective_runs import play, train, until
from testkit.node.script import scripts
from testkit.node.script.attaching import make_model, run_of
from tests.devices.card import CARD, SETTING
from tests.devices.nodes import train_on
from tests.devices.runs import TABLES, write_run


@pytest.fixture(autouse=True)
def _no_samples(monkeypatch):
    """Generating text takes a forward pass per token; `cases_learner` covers it."""
    monkeypatch.setattr(Turns, "take", lambda *args, **kwargs: None)


@pytest.mark.parametrize("mode", TABLES)
@pytest.mark.parametrize(
    "major", [pytest.param(6, marks=pytest.mark.slow), pytest.param(7, marks=pytest.mark.slow), 8]
)
def test_a_gpu_and_a_cpu_train_together(card, tmp_path, mode, major):
    card.capability = major, 0
    ours, theirs = train_on(write_run(tmp_path, mode, peers=2), SETTING, "cpu")
    card.assert_products(more_than=40)  # more than the check of the device
    assert all(tensor.isfinite().all() for tensor in ours.values())
    if mode in ("collective", "pipeline"):
        torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


@pytest.mark.parametrize("router", ["x-moe", "compete"])
@pytest.mark.slow
def test_a_gpu_trains_each_router(card, tmp_path, router):
    run_file = write_run(tmp_path, "moe")
    run_file.write_text(f'{run_file.read_text()}router = "{router}"\n')
    (trained,) = train_on(run_file, SETTING)
    card.assert_products(more_than=40)
    assert all(tensor.isfinite().all() for tensor in trained.values())


@pytest.mark.parametrize("mode", TABLES)
@pytest.mark.sampled
def test_a_node_recovers_from_out_of_memory(card, tmp_path, mode):
    run_file = write_run(tmp_path, mode)
    card.allocation_max = 100_000  # the logits of a batch take 131,072
    (actual,) = train_on(run_file, "auto")
    assert card.refused
    card.assert_products(more_than=40)
    if mode != "moe":  # its experts step once per microbatch
        shutil.rmtree(tmp_path / "node1/runs")  # the same identity draws the same batches
        (expected,) = train_on(run_file, "cpu")
        torch.testing.assert_close(actual, expected, rtol=0, atol=1e-3)


def test_an_attached_script_averages_with_one_on_the_cpu(card, tmp_path):
    def script(device, seed):
        def body(swarm):
            model = make_model(seed).to(device)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.05, foreach=False)
            with attach(optimizer, swarm, model=model) as attached:
                while not attached.finished:
                    optimizer.zero_grad()
                    model(torch.full((2, 4), 1.0 * seed, device=device)).square().mean().backward()
                    optimizer.step()
            assert all(each.device == torch.device(device) for each in model.parameters())
            return [each.detach().cpu() for each in model.parameters()]

        return body

    strategy = murmura.DiLoCo(local_steps=2, peers_to_start=2, gather_ceiling_s=60.0)
    run = run_of(make_model(1), strategy, steps=4)
    ours, theirs = scripts.play(tmp_path, run, script(CARD, 1), script("cpu", 2))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)
    assert not torch.equal(ours[0], next(make_model(1).parameters()))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["collective", "gossip", "routed"])
def test_an_older_card_tunes_a_model_in_float16(card, tmp_path, caplog, mode):
    async def script(world):
        node = await world.node(
            run=str(run_file), data=str(data), device=SETTING, threads=1, nice=0
        )
        status = await until(await train(world, node), lambda s: s["finished"] or s["problems"])
        assert status["problems"] == []

    card.capability = 7, 5
    run_file, data = contract_runs.write_run(mode, tmp_path, tmp_path / "owner")
    with caplog.at_level("INFO"):
        play(tmp_path, script)
    assert "training with float16 products" in caplog.text
    assert "in float32" not in caplog.text
