"""A pipeline with one host per stage survives the loss of any of them: whole nodes in memory."""

from __future__ import annotations

import pytest
import torch
import trio
from safetensors.torch import load_file

from murmura.node.errors import ControlError
from murmura.protocols.pipeline.copies import core, rounds
from murmura.swarm.pipeline.peer import PipelinePeer
from testkit.node import pretrained_runs
from testkit.node.short_runs import export
from testkit.swarm.huggingface.folders import make_folder
from tests.node.pipelines import STEPS
from tests.node.pipelines import cluster as cluster

pytestmark = [pytest.mark.trio, pytest.mark.slow]


@pytest.mark.parametrize("how", ["leave", "signal"])
def test_a_handover_loses_no_step_and_leaves_a_quorum(cluster, how):
    cluster.write_run(stages=2)

    async def script():
        leaver, survivor = sorted(await cluster.begin("ab"), key=lambda host: host.node.peer_id)
        if how == "leave":
            answer = await leaver.command("leave")
            assert answer["step"] == 5
            assert [one["peer_id"] for one in answer["holders"]] == [str(survivor.node.peer_id)]
        await leaver.node.training.drain(600.0)
        cluster.crash(leaver)
        await survivor.until(lambda status: "loses no step" in str(status["waiting_for"]))
        assert (await survivor.node.training.export(cluster.folder / "live", {}))["step"] == 5
        with pytest.raises(ControlError, match="too few other members"):
            await survivor.command("leave")
        await cluster.start("d")
        await cluster.train_to(STEPS)
        assert not survivor.status()["warnings"]

    cluster.play(script)
    assert cluster.difference_to_one_process("d") < 1e-4


@pytest.mark.parametrize("spare", [False, True])
def test_after_the_founders_crash_the_run_waits_and_returns_to_the_copy(cluster, spare):
    cluster.write_run(stages=3)

    async def script():
        founder, survivor, _ = await cluster.begin("abc")
        if spare:
            await cluster.start("d", stage=1)
            await cluster.train_to(5)
        cluster.crash(founder)
        status = await survivor.until(lambda status: status["copies"]["wait_seconds"])
        assert status["copies"]["missing"] == [{"stage": 0, "peer_id": str(founder.node.peer_id)}]
        assert "returns to step 1" in status["waiting_for"]
        if not spare:
            facts = await survivor.node.training.export(cluster.folder / "live", {})
            assert "last complete copy, of step 1" in facts["warnings"][0]
            await cluster.start("d")
        await cluster.train_to(STEPS)
        assert "went back 4 steps from step 5" in survivor.status()["warnings"][0]
        assert survivor.node.checkpoints.abandoned[0].checkpoint.exists()

    cluster.play(script)
    assert cluster.difference_to_one_process("b") < 1e-4


def test_a_survivor_without_a_quorum_continues_by_one_command(cluster):
    cluster.write_run(stages=2)

    async def script():
        hosts = await cluster.begin("ab", step=2)
        lost, survivor = sorted(hosts, key=lambda host: host.node.peer_id)
        with pytest.raises(ControlError, match="not waiting"):
            await survivor.command("stop_waiting")
        cluster.crash(lost)
        await cluster.start("d")
        await survivor.until(lambda status: "resume --force" in str(status["waiting_for"]))
        await survivor.command("stop_waiting")
        await cluster.train_to(STEPS)
        assert "went back 1 step from step 2" in survivor.status()["warnings"][0]
        assert survivor.node.checkpoints.abandoned[0].checkpoint.exists()

    cluster.play(script)
    assert cluster.difference_to_one_process("d") < 1e-4


@pytest.mark.parametrize("third", ["c", "d"], ids=["late", "replaced"])
def test_after_all_have_stopped_the_run_resumes_without_one(cluster, third):
    cluster.write_run(stages=3)

    async def evening():
        async with trio.open_nursery() as nursery:
            for host in await cluster.begin("abc"):
                nursery.start_soon(host.node.training.drain, 600.0)
            began_s = trio.current_time()
        assert trio.current_time() - began_s < 50, "nobody is left to wait for"
        cluster.hosts.clear()

    async def morning():
        hosts = [await cluster.start(name) for name in "ab"]
        await hosts[0].until(lambda status: status["copies"] and status["copies"]["missing"])
        await cluster.start(third)
        await cluster.train_to(STEPS)
        assert third == "d" or not hosts[0].status()["warnings"]

    cluster.play(evening)
    cluster.play(morning)
    assert cluster.difference_to_one_process(third) < 1e-4


def test_before_the_first_copy_only_an_operator_returns_the_run_to_its_start(cluster, monkeypatch):
    cluster.write_run(stages=3)
    monkeypatch.setattr(rounds.Rounds, "look", lambda *_: None)

    async def script():
        survivor, _, lost = await cluster.begin("abc", copies=False)
        cluster.crash(lost)
        await cluster.start("d")
        await survivor.until(lambda status: "no copy is complete" in str(status["waiting_for"]))
        await trio.sleep(150)
        assert lost.node.peer_id.short in survivor.status()["waiting_for"]
        assert "5 steps" in (await survivor.command("stop_waiting"))["lost"]
        await cluster.train_to(STEPS)
        assert "went back 5 steps" in survivor.status()["warnings"][0]

    cluster.play(script)
    assert cluster.difference_to_one_process("a") < 1e-4


def test_a_member_that_keeps_no_copies_is_not_taken_for_unreachable(cluster, monkeypatch):
    cluster.write_run(stages=2)
    unreachable = []
    monkeypatch.setattr(PipelinePeer, "peer_unreachable", lambda _, peer: unreachable.append(peer))

    async def script():
        founder = await cluster.start("a")
        await founder.until(lambda status: status["copies"])
        other = await cluster.start("b", checkpoints=False)
        await other.until(lambda status: status["synced"])
        unreachable.clear()
        await trio.sleep(12)
        assert not unreachable

    cluster.play(script)


def test_without_copies_single_stages_are_named_and_leaving_waits_for_a_replacement(cluster):
    cluster.write_run(stages=2, copies="adapters")

    async def script():
        _, leaver = await cluster.begin("ab", copies=False)
        assert leaver.status()["stages_only_once"] == [0, 1]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leaver.command, "leave")
            await trio.sleep(25)
            assert leaver.status()["asked_to_stay"]
            await cluster.start("d")
            await cluster.train_to(5)
            await cluster.train_to(6)
        cluster.crash(leaver)
        await cluster.train_to(STEPS)

    cluster.play(script)


def test_adapters_survive_in_compact_copies_and_end_exactly_on_every_disk(cluster, monkeypatch):
    """The founder, which alone has the whole base model, leaves. Then its replacement crashes."""
    folder = cluster.folder
    monkeypatch.setattr(core, "EXACT_ROUND_S", 0.0)
    make_folder(folder / "model", num_hidden_layers=3, intermediate_size=4096)
    pretrained_runs.write_run(folder, "pipeline", stages=3, rank=4)

    async def script():
        founder, survivor, _ = await cluster.begin("abc")
        assert survivor.status()["stages_only_once"] == []
        assert await trio.to_thread.run_sync(lambda: export(folder, node="b")) == 0
        (folder / "offline").rename(folder / "early")
        await founder.command("leave")
        cluster.crash(founder)
        assert not any(host.node.machine.lifecycle._behind for host in cluster.hosts)
        (folder / "model").rename(folder / "gone")
        replacement = await cluster.start("d")
        await replacement.until(lambda status: status["copies"] and status["copies"]["step"] == 5)
        await cluster.train_to(8)
        cluster.crash(replacement)
        await cluster.start("e")
        await cluster.train_to(STEPS)
        assert "went back 3 steps" in survivor.status()["warnings"][0]
        await survivor.node.training.export(folder / "final", {})
        await survivor.node.training.export(folder / "best", {"best": True})

    def adapters(name):
        return load_file(folder / name / "adapter_model.safetensors")

    cluster.play(script)
    assert {n: t.dtype for n, t in adapters("early").items()} == dict.fromkeys(
        adapters("final"), torch.float32
    )
    for name in "ce":
        for live, flags in (("final", ()), ("best", ("--best",))):
            assert export(folder, *flags, node=name) == 0
            torch.testing.assert_close(adapters("offline"), adapters(live), rtol=0, atol=0)
