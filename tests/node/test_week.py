"""Pipeline, gossip and moe runs while members come and go: whole nodes on the in-memory network."""

import random
from contextlib import suppress

import pytest
import torch
import trio
from safetensors.torch import load_file

from murmura.protocols.founding import ADMISSION, MODEL_HOLDER
from murmura.protocols.gossip.catching_up import EXCHANGES
from murmura.protocols.moe import evidence, returning
from murmura.swarm.mode import NotReadyError
from testkit import virtual_time
from testkit.node.nodes import open_world
from testkit.node.short_runs import export, write_run
from testkit.patience import PATIENCE_S
from tests.node.volunteers import Week

pytestmark = pytest.mark.trio
slow = pytest.mark.slow

CHECKPOINT = "checkpoints", "export"
SETTINGS = {
    "gossip": "batch_every_s = 0.1",
    "moe": "batch_every_s = 0.2\nsnapshot_every_s = 1.0\naverage_every = 1\nexperts_per_node = 8",
    "pipeline": "",
    "collective": "",
}


@pytest.fixture(autouse=True)
def short_waits_for_hosts(monkeypatch):
    monkeypatch.setattr(returning, "RETURN_S", 8.0)
    monkeypatch.setattr(evidence, "GIVE_UP_S", 8.0)


def run(folder, mode, script, *, steps, nodes=1, lr=1e-2, settings=""):
    write_run(folder, mode, nodes=nodes, steps=steps, lr=lr)
    with (folder / "run.toml").open("a") as file:
        file.write(f"\n{SETTINGS[mode]}\n{settings}\n")

    async def main():
        with trio.fail_after(8 * PATIENCE_S):  # the schedules alone take minutes of virtual time
            async with open_world(folder) as world:
                await script(Week(world))

    virtual_time.run(main)


# --- gossip ---


def test_a_late_joiner_starts_from_a_gossip_model_that_was_trained_alone(tmp_path):
    async def script(week):
        await week.start("a")
        await week.reach("a", 40)
        await week.start("b")
        await week.reach("b", 1)
        assert week.services["b"].status()["started_from"] == str(week.nodes["a"].peer_id)

    run(tmp_path, "gossip", script, steps=1000)


async def stale_first(week, leave, *, lead):
    """`a` trains on while `b` and `c` are away. They return first."""
    for name in "abc":
        await week.start(name)
    await week.reach("c", 24)
    await leave("b", "c")
    await week.reach("a", week.step("a") + lead)


@slow
@pytest.mark.parametrize(
    ("settings", "exchanges", "catches_up"),
    [
        pytest.param("screen = true", EXCHANGES, True, id="screened"),
        pytest.param("screen = true\none_model = true", EXCHANGES, True, id="team"),
        pytest.param("variance_factor = 0.0", EXCHANGES, True, id="clipped"),
        pytest.param("variance_factor = 1.5", EXCHANGES, False, id="refused for its variance"),
        pytest.param("", 0, False, id="averaged at once"),
    ],
)
def test_stale_members_do_not_silently_erase_a_gossip_model(
    tmp_path, monkeypatch, settings, exchanges, catches_up
):
    monkeypatch.setattr("murmura.protocols.gossip.catching_up.EXCHANGES", exchanges)

    async def script(week):
        await stale_first(week, week.stop, lead=150)
        step, before = week.step("a"), await week.loss("a")
        await week.stop("a")
        for name in "bca":
            await week.start(name)
        await week.until(lambda: week.services["a"].status().get("models_taken", 0) > 8)
        if catches_up:
            assert max([await week.loss(name) for name in "abc"]) < 1.1 * before
            assert not week.warnings("a")
        else:
            (item,) = week.abandoned("a")
            assert item.step >= step
            assert f"--abandoned --step {item.step}" in week.warnings("a")

    # At a higher rate, noise alone moves the validation loss by a tenth.
    run(tmp_path, "gossip", script, steps=1000, nodes=3, lr=3e-3, settings=settings)
    assert (export(tmp_path, "--abandoned", node="a", command=CHECKPOINT) == 0) != catches_up


# --- moe ---


@slow
@pytest.mark.parametrize("takes_back", [True, False])
def test_stale_members_do_not_silently_erase_an_expert(tmp_path, monkeypatch, takes_back):
    if not takes_back:
        monkeypatch.setattr(returning.Returning, "may_be_further", lambda self, uid: False)

    async def script(week):
        async def give_up(*names):
            """Otherwise `a` waits, if a layer has all its experts on the others."""
            await week.kill(*names)
            while len(week.versions()) < 8:
                with suppress(NotReadyError):
                    week.mode("a").stop_waiting()
                await trio.sleep(1)

        # Long enough that `a` is also ahead with experts that it began anew, not being their keeper.
        await stale_first(week, give_up, lead=140)
        experts = list(week.mode("a")._peer.server.hosted)
        await week.stop("a")
        before = {expert.uid: expert.hosted.version for expert in experts}
        for name in "bc":
            await week.start(name, train=False)
        await week.until(lambda: len(week.versions()) == 8)
        await week.start("a", train=False)
        await trio.sleep(15)
        lost = {
            uid for uid, n in week.versions().items() if n < before.get(uid, 0) - returning.LEAD_MIN
        }
        assert len(week.versions()) == 8
        assert bool(lost) != takes_back
        if lost:
            (item,) = week.abandoned("a")
            assert f"{len(lost)} expert" in week.warnings("a")
            assert len(list(item.checkpoint.glob("*/*.safetensors"))) == len(lost)

    run(tmp_path, "moe", script, steps=1000, nodes=3)


# --- pipeline ---


@slow
def test_a_pipeline_that_resumes_from_a_stale_stage_keeps_the_later_step(tmp_path):
    async def script(week):
        for name, stage in {"a": 0, "b": 1, "c": 1, "d": 0}.items():
            await week.start(name, stage=stage)
        await week.until(lambda: week.services["b"].status().get("synced") and week.step("b") > 8)
        await week.stop("b")
        await week.finish()
        await week.until(
            lambda: all(n.checkpoints.status()["version"] == 60 for n in week.nodes.values())
        )
        await week.kill("a", "c", "d")
        for name in "bad":
            await week.start(name)
        await week.until(lambda: week.warnings("a"))
        await week.start("c")
        await week.until(lambda: week.warnings("c"))
        for name in "ac":
            assert [item.step for item in week.abandoned(name)] == [60]
            assert "--abandoned --step 60" in week.warnings(name)
        await week.finish()
        await week.until(lambda: len({week.credited(name) for name in "abc"}) == 1)
        assert sum(samples for _, samples in week.credited("a")) == 60 * 4

    run(tmp_path, "pipeline", script, steps=60, nodes=2)
    flags = "--abandoned", "--step", "60", "--also", str(tmp_path / "c")
    assert export(tmp_path, *flags, node="a", command=CHECKPOINT) == 0


# --- any order ---


@slow
@pytest.mark.parametrize("mode", ["gossip", "moe", "collective", "pipeline"])
def test_newcomers_wait_while_the_only_trainer_is_paused(tmp_path, mode):
    awaited = ADMISSION if mode == "pipeline" else MODEL_HOLDER

    async def script(week):
        await week.start("a")
        await week.reach("a", 60)
        await trio.sleep(1)
        await week.stop("a")
        await week.start("a", paused=True)
        for _ in range(2):  # what a waiting node stores is no model either
            await week.stop(*week.services)
            for name in "bc":
                await week.start(name)
            await trio.sleep(60)
            assert week.step("b") == week.step("c") == 0
            assert {s.progress().waiting_for for s in week.services.values()} == {awaited}
        await week.kill("a")
        await week.start("a")
        await week.reach("b", 1)
        assert week.step("b") >= 50

    run(tmp_path, mode, script, steps=100_000)


@slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("mode", ["gossip", "moe", "pipeline"])
def test_a_run_ends_whatever_the_order(tmp_path, mode, seed):
    rng, steps = random.Random(f"{mode}/{seed}"), 120

    async def script(week):
        for name in "abc":
            await week.start(name)
        await week.reach("a", 9)
        for _ in range(8):
            name = rng.choice("abcd")
            if name not in week.nodes:
                await week.start(name)
            elif len(week.nodes) > 1:
                await rng.choice((week.stop, week.kill, lambda n: week.isolate(n, 8.0)))(name)
            await trio.sleep(rng.uniform(0.2, 3.0))
        await week.stop(*week.nodes)
        for name in (*rng.sample("abc", 3), "d"):
            await week.start(name)
            await trio.sleep(rng.uniform(0.0, 10.0))
        await week.finish()
        assert {week.step(name) for name in week.nodes} == {steps}
        if mode == "moe":
            await week.until(lambda: len(week.versions()) == 8)
        if mode == "pipeline":
            for name, service in week.services.items():
                await service.export(tmp_path / f"{name}.model", {})
            first, *others = (load_file(tmp_path / f"{name}.model") for name in week.nodes)
            for other in others:
                torch.testing.assert_close(other, first, rtol=0, atol=0)

    run(tmp_path, mode, script, steps=steps, nodes=2)
