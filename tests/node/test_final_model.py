"""The model that a user takes home, in every mode: whole nodes on the in-memory network."""

import dataclasses
import functools
import gc
import json
import math
import shutil
import weakref

import pytest

from murmura.moe.planning.final_record import FINAL_PART
from murmura.moe.result.result_store import ResultStore
from murmura.node.daemon.monitoring.status import unhealthy_reasons
from murmura.node.stored.checkpoints import files as checkpoint_files
from murmura.protocols.ids import RunID
from murmura.swarm.collective.mode import CollectiveMode
from murmura.swarm.runtime.state.checkpoint import scan
from murmura.swarm.runtime.state.checkpoint_tensors import load_checkpoint, write_checkpoint
from murmura.swarm.runtime.state.part import PartFacts
from murmura.swarm.training.learner.learner import Learner
from testkit.node.collective_runs import finished, play, until
from testkit.node.losses import EXPLODED, inject_loss
from testkit.node.short_runs import (
    EXPORT_KEYS,
    STEPS,
    TABLES,
    assert_equals_live,
    export,
    finish,
    measured_loss,
    start,
    write_run,
)

pytestmark = pytest.mark.trio


@pytest.mark.parametrize("mode", TABLES)
@pytest.mark.sampled
@pytest.mark.guard
def test_the_offline_export_equals_the_live_one_and_has_the_reported_loss(tmp_path, capsys, mode):
    status = finish(tmp_path, mode)
    for command in (["checkpoints", "export"], ["export"]):
        capsys.readouterr()
        assert export(tmp_path, "--json", command=command) == 0
        assert json.loads(capsys.readouterr().out).keys() == {"schema_version", *EXPORT_KEYS}
    assert_equals_live(tmp_path)
    assert measured_loss(tmp_path) == pytest.approx(status["held_out_loss"], abs=1e-4)


@pytest.mark.parametrize("mode", ["collective", "gossip"])
@pytest.mark.sampled
@pytest.mark.guard
def test_a_node_that_reports_finished_has_saved_the_final_model(tmp_path, mode):
    status = finish(tmp_path, mode, nodes=2, graceful=False)
    assert export(tmp_path, "--also", str(tmp_path / "two")) == 0
    assert_equals_live(tmp_path)
    assert export(tmp_path) == 0
    assert_equals_live(tmp_path)
    assert measured_loss(tmp_path) == pytest.approx(status["held_out_loss"], abs=1e-4)


@pytest.mark.parametrize(("mode", "part"), [("pipeline", "stage/1"), ("moe", "expert/ffn")])
@pytest.mark.sampled
def test_parts_on_other_machines_are_named_and_can_be_supplied(
    tmp_path, capsys, monkeypatch, mode, part
):
    monkeypatch.setattr(ResultStore, "has_room", lambda *_: False)
    finish(tmp_path, mode, nodes=2)
    assert export(tmp_path) == 1
    error = capsys.readouterr().err
    assert "on other machines" in error
    assert part in error
    assert not (tmp_path / "offline").exists()
    assert export(tmp_path, "--also", str(tmp_path / "two")) == 0
    assert_equals_live(tmp_path)


def test_the_experts_of_a_killed_node_are_final_only_by_their_record(tmp_path, capsys):
    finish(tmp_path, "moe", graceful=False)
    assert export(tmp_path) == 0
    assert_equals_live(tmp_path)
    shutil.rmtree(next(tmp_path.glob(f"one/runs/*/checkpoints/{FINAL_PART}")))
    assert export(tmp_path) == 1
    assert "may be out of date" in capsys.readouterr().err


@pytest.mark.parametrize("suffix", ["safetensors", "json"])
def test_an_older_model_replaces_a_damaged_final_one_only_on_request(tmp_path, capsys, suffix):
    finish(tmp_path, "collective")
    for path in tmp_path.glob(f"one/runs/*/checkpoints/*/*-{STEPS:012d}.{suffix}"):
        path.write_bytes(path.read_bytes()[:-1])
    assert export(tmp_path) == 1
    assert "damaged" in capsys.readouterr().err
    assert export(tmp_path, "--json", command=("checkpoints", "export")) == 0
    output = capsys.readouterr()
    assert json.loads(output.out)["step"] < STEPS
    assert "not the final model" in output.err


@pytest.mark.parametrize("steps", [8, 300])
@pytest.mark.parametrize("loss", [EXPLODED, pytest.param(math.nan, marks=pytest.mark.slow)])
@pytest.mark.parametrize("mode", ["collective", "gossip"])
def test_a_diverged_run_is_unhealthy_and_not_finished(tmp_path, monkeypatch, mode, loss, steps):
    write_run(tmp_path, mode, steps=steps)
    inject_loss(monkeypatch, loss)

    async def script(world):
        node, service = await start(world, "one")
        status = await until(service, lambda s: s["finished"] or "halted" in str(s["problems"]))
        assert not status["finished"], status
        assert math.isfinite(status["loss"])
        assert any("diverged" in reason for reason in unhealthy_reasons(node))
        await service.drain(4.0)  # lets the last rollback end
        assert "diverged" in str((await service.export(tmp_path / "live", {}))["warnings"])

    play(tmp_path, script)


@pytest.mark.slow
def test_the_only_checkpoint_of_an_expert_does_not_expire(tmp_path, monkeypatch):
    write_run(tmp_path, "moe")

    async def script(world):
        node, service = await start(world, "one")
        await until(service, finished)
        await service.drain(4.0)
        before = {c.manifest.part for c in await node.checkpoints.scan()}
        year_later_s = checkpoint_files.unix_s() + 365 * 86_400
        monkeypatch.setattr(checkpoint_files, "unix_s", lambda: year_later_s)
        changed = dataclasses.replace(service._mode.parts()[0], matches=lambda note: False)
        assert await node.checkpoints.save(changed, service._resources.compute)
        assert {c.manifest.part for c in await node.checkpoints.scan()} == before

    play(tmp_path, script)


def test_a_run_that_resumes_after_a_year_keeps_the_state_that_it_depends_on(tmp_path, monkeypatch):
    write_run(tmp_path, "collective", steps=100_000)

    async def script(world):
        node, service = await start(world, "one")
        await until(service, lambda status: status.get("rounds"))
        await service.drain(4.0)
        outer, own = service._mode.parts()
        year_later_s = checkpoint_files.unix_s() + 365 * 86_400
        monkeypatch.setattr(checkpoint_files, "unix_s", lambda: year_later_s)
        changed = dataclasses.replace(own, matches=lambda note: False)
        assert await node.checkpoints.save(changed, service._resources.compute)
        kept = {(c.manifest.part, c.manifest.version) for c in await node.checkpoints.scan()}
        assert kept == {("own", own.version), ("outer", outer.version)}

    play(tmp_path, script)


@pytest.mark.slow
@pytest.mark.guard
def test_a_final_model_adopted_after_a_partition_replaces_the_stored_one(tmp_path):
    write_run(tmp_path, "collective")

    async def alone(name, world):
        await until((await start(world, name))[1], finished)

    def has_adopted(status):
        return status.get("adoptions") and status["finished"]

    async def together(world):
        first, one = await start(world, "one")
        _, two = await start(world, "two", joins=first)
        await until(one, lambda status: has_adopted(status) or has_adopted(two.status()))
        await one.export(tmp_path / "live", {})
        assert first.checkpoints.status()["newest"] == f"outer at {STEPS}"

    for name in ("one", "two"):
        play(tmp_path, functools.partial(alone, name))
    ones, twos = sorted(tmp_path.glob("*/runs/*/key"))
    twos.write_bytes(ones.read_bytes())  # as if one had invited two before the partition
    play(tmp_path, together)
    for name in ("one", "two"):
        assert export(tmp_path, node=name) == 0
        assert_equals_live(tmp_path)


def test_an_abandoned_retry_of_the_final_round_is_not_exported(tmp_path):
    finish(tmp_path, "collective")
    (folder,) = tmp_path.glob("one/runs/*/checkpoints")
    run = RunID.from_text(folder.parent.name)
    final = next(c for c in scan(folder, run)[0] if c.manifest.part == "outer")
    other = {name: tensor + 1 for name, tensor in load_checkpoint(final, None).items()}
    write_checkpoint(folder, run, "outer", STEPS + 2, other, PartFacts(), now_unix_s=1.0)
    assert export(tmp_path) == 0
    assert_equals_live(tmp_path)


def test_peers_that_restart_after_the_end_still_offer_their_models(tmp_path):
    finish(tmp_path, "gossip", nodes=2)

    async def script(world):
        first, one = await start(world, "one")
        await until((await start(world, "two", joins=first))[1], finished)
        await until(one, lambda status: status.get("neighbours_live"))
        assert (await one.export(tmp_path / "mean", {"consensus": True}))["models"] == 2

    play(tmp_path, script)


@pytest.mark.parametrize("mode", ["collective", "gossip", "moe"])
@pytest.mark.parametrize(("failing", "activity"), [("__init__", "loading"), ("_train", "training")])
def test_a_node_that_runs_out_of_memory_says_so_and_does_not_restart(
    tmp_path, monkeypatch, mode, failing, activity
):
    write_run(tmp_path, mode)

    def fail(*args, **options):
        raise MemoryError

    async def script(world):
        _, service = await start(world, "one")
        status = await until(service, lambda status: status["data_problem"])
        assert f"ran out of memory while {activity}" in status["data_problem"]

    monkeypatch.setattr(Learner, failing, fail)
    play(tmp_path, script)


@pytest.mark.parametrize("failing", [(CollectiveMode, "_resume"), (Learner, "evaluate")])
def test_a_model_that_does_not_fit_is_released(tmp_path, monkeypatch, failing):
    write_run(tmp_path, "collective")
    built, build = [], CollectiveMode._build_learner

    def fail(*args, **options):
        raise MemoryError

    def recorded(*args):
        built.append(weakref.ref(learner := build(*args)))
        return learner

    def is_released(status):
        gc.collect()
        return status["data_problem"] and built[0]() is None

    async def script(world):
        _, service = await start(world, "one")
        await until(service, is_released)

    monkeypatch.setattr(CollectiveMode, "_build_learner", recorded)
    monkeypatch.setattr(*failing, fail)
    play(tmp_path, script)
