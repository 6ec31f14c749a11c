"""Whole nodes on the in-memory network train a mixture, and export it."""

import math

import pytest
import torch
import trio
from safetensors.torch import load_file

from murmura.moe.mode import MoeMode
from murmura.swarm.inputs.huggingface.causal_lm import CausalLm
from murmura.swarm.training.learner.task import open_task
from testkit.contract.runs import command
from testkit.moe.huggingface.runs import new_run, published_run
from testkit.node.collective_runs import finished, play, train, until
from testkit.node.nodes import invite_of
from testkit.swarm.huggingface.families import transformers, write_family

pytestmark = [pytest.mark.trio, pytest.mark.slow]

NAMES = ("one", "two", "three")


def sized_run(folder, *options):
    tokenizer = write_family("smollm2", folder / "tokenizer")
    return new_run(folder, "--size", "100k", "--moe", 6, "--tokenizer", tokenizer, *options)


async def start_all(world, **roles):
    flags = {"run": str(world.folder / "run.toml")}
    services = []
    for name in NAMES:
        node = await world.node(
            name,
            data=str(world.folder / "corpus"),
            threads=1,
            nice=0,
            **flags,
            **roles.get(name, {}),
        )
        await node.joining.run_known.wait()
        await world.nursery.start(node.checkpoints.run)
        services.append(await train(world, node))
        flags = {"join": invite_of(node)}
    return services


@pytest.mark.parametrize("write_run", [published_run, sized_run])
def test_three_nodes_share_the_experts_and_export_what_they_validated(tmp_path, write_run):
    run = write_run(tmp_path, "--members", 3, "--tokens", 1500)
    statuses = []

    async def script(world):
        services = await start_all(world)
        for service in services:
            await until(service, lambda status: status.get("snapshots_kept"))
            statuses.append(await until(service, finished))
        await services[1].export(tmp_path / "live", {"checkpoint": True})
        await services[2].export(tmp_path / "live.gguf", {})
        for service in services:
            await service.drain(20.0)

    play(tmp_path, script)
    network = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "live")
    task = open_task(run)
    loss = task.evaluate(CausalLm(network)).loss
    assert loss < task.evaluate(task.build(run.seed)).loss
    for status in statuses:
        assert status["held_out_loss"] == pytest.approx(loss, rel=0.01)
        assert status["experts_created"] <= math.ceil(status["experts"] / 3)
        elsewhere = 1 - status["experts_hosted"] / status["experts"]
        held = network.num_parameters() - elsewhere * run.model.mixture.parameters
        assert status["parameters_in_memory"] == round(held)

    also = ("--also", tmp_path / "two", "--also", tmp_path / "three")
    command(tmp_path / "one", "export", tmp_path / "stopped", *also)
    command(tmp_path / "one", "export", tmp_path / "stopped.gguf", *also)
    command(
        tmp_path / "two", "checkpoints", "export", tmp_path / "whole", "--step", run.training.steps
    )
    assert (tmp_path / "stopped.gguf").read_bytes() == (tmp_path / "live.gguf").read_bytes()
    live = load_file(tmp_path / "live" / "model.safetensors")
    for name in ("stopped", "whole"):
        torch.testing.assert_close(
            load_file(tmp_path / name / "model.safetensors"), live, rtol=0, atol=0
        )


@pytest.mark.parametrize("write_run", [published_run, new_run])
def test_nodes_may_only_host_or_only_train(tmp_path, write_run):
    write_run(tmp_path, "--members", 2, "--tokens", 1500)

    async def script(world):
        both, host, trainer = await start_all(world, two={"train": False}, three={"host": False})
        for service in (both, trainer):
            await until(service, finished)
        assert trainer.status()["experts_hosted"] == 0
        assert host.status()["experts_hosted"] > 0
        assert (await trainer.export(tmp_path / "live", {}))["expert_steps_max"] > 0

    play(tmp_path, script)


def test_an_export_waits_for_experts_that_are_moving(tmp_path, monkeypatch):
    published_run(tmp_path, "--members", 3, "--tokens", 1500)

    async def script(world):
        service, *_ = await start_all(world)
        await until(service, finished)
        moved_s = trio.current_time() + 1.0
        unhosted = property(lambda _: int(trio.current_time() < moved_s))
        monkeypatch.setattr(MoeMode, "_unhosted", unhosted)
        assert (await service.export(tmp_path / "live", {}))["expert_steps_max"] > 0

    play(tmp_path, script)
