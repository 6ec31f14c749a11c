"""The run file that `murmura new` writes, in whole nodes on the in-memory network."""

import dataclasses
import math
from collections import defaultdict

import pytest
import torch
import trio
from safetensors.torch import load_file

import murmura
from murmura.node.commands.cli.render import start_table, status_lines
from murmura.node.daemon.monitoring.status import build_status
from murmura.node.daemon.monitoring.terminal import end_lines, progress_line
from murmura.protocols.collective.plan import Standby, to_bytes
from murmura.swarm.collective.peer import CollectivePeer
from murmura.swarm.collective.replica import history
from murmura.swarm.collective.replica import replica as replica
from murmura.swarm.runtime.state.checkpoint import FOLDER, scan
from murmura.swarm.runtime.state.start import whole_starts
from testkit.node.collective_runs import finished, play, until
from testkit.node.losses import EXPLODED, inject_loss
from testkit.node.short_runs import export, measured_loss, start
from tests.node.adaptive_runs import BATCH, STEPS, finish, reached, write_run
from tests.node.adaptive_runs import steps as steps
from tests.node.cli.samples import progress_view

pytestmark = pytest.mark.trio

PATIENT_S = 10.0
"""A planned time per sample that no peer exceeds. One that is late for the last round skips samples."""


async def start_pair(world):
    node, first = await start(world, "one")
    return first, (await start(world, "two", joins=node))[1]


async def finish_alone(world):
    await finish(world, (await start(world, "one"))[1])


def test_two_peers_train_each_sample_once_and_export_one_model(tmp_path, steps):
    write_run(tmp_path, peers=2)
    steps.pause_s, statuses = lambda step: 0.1, []
    steps.sample_s = PATIENT_S

    async def script(world):
        node, first = await start(world, "one")
        _, second = await start(world, "two", joins=node)
        status = await until(first, lambda status: status["speedup"])
        report = build_status(node, now_unix_s=0.0) | {"services": {"collective": status}}
        assert "x this machine alone; local batch" in "".join(status_lines(report))
        assert "x this machine alone" in progress_line(progress_view(first.progress(), None))
        statuses.extend(await finish(world, first, second))
        assert "x this machine alone" in end_lines(first.progress(), "run", 1.0, None)

    play(tmp_path, script)
    assert steps.all() == list(range(STEPS * BATCH))
    assert sum(status["samples_trained"] for status in statuses) == STEPS * BATCH
    assert all(status["samples_trained"] > STEPS for status in statuses)
    for flags, key in (((), "held_out_loss"), (("--best",), "best_held_out_loss")):
        assert export(tmp_path, *flags) == 0
        assert measured_loss(tmp_path) == pytest.approx(statuses[0][key], abs=1e-4)


@pytest.mark.slow
def test_members_evaluate_the_same_states(tmp_path, steps, monkeypatch):
    write_run(tmp_path, peers=2, evaluate_every=4)
    steps.pause_s, seen = lambda step: 0.1, defaultdict(list)
    monkeypatch.setattr(
        CollectivePeer, "_retain", lambda peer, *result: seen[peer].append(result[:2])
    )

    async def script(world):
        await finish(world, *await start_pair(world))

    play(tmp_path, script)
    one, other = seen.values()
    assert one == other
    assert [step // 8 for step, _ in one] == [1, 2, 3]


@pytest.mark.slow
def test_a_late_joiner_takes_a_share(tmp_path, steps):
    write_run(tmp_path, steps=48)
    steps.sample_s = PATIENT_S
    steps.pause_s = lambda step: 0.5 if len(steps.positions) < 2 else 0.0

    async def script(world):
        node, first = await start(world, "one")
        await until(first, reached(3))
        _, second = await start(world, "two", joins=node)
        assert all(status["samples_trained"] for status in await finish(world, first, second))

    play(tmp_path, script)
    assert steps.all() == list(range(48 * BATCH))


@pytest.mark.parametrize(
    ("length", "stop"),
    [(12, 8), *(pytest.param(*c, marks=pytest.mark.slow) for c in ((12, 1), (12, 12), (200, 14)))],
)
def test_a_lone_node_resumes_as_if_uninterrupted(tmp_path, steps, length, stop):
    for folder in (tmp_path, tmp_path / "whole"):
        write_run(folder, steps=length)
    play(tmp_path / "whole", finish_alone)
    steps.positions.clear()

    async def interrupted(world):
        _, service = await start(world, "one")
        await until(service, lambda _: len(steps.all()) >= stop * BATCH)
        await service.drain(8.0)

    steps.pause_s = lambda step: 1.0 if step == stop - 1 else 0.0
    play(tmp_path, interrupted)
    assert export(tmp_path, command=("checkpoints", "export")) == 0
    assert murmura.load_model(tmp_path / "offline").step == stop
    play(tmp_path, finish_alone)
    assert steps.all() == list(range(length * BATCH))
    torch.testing.assert_close(
        load_file(tmp_path / "live"), load_file(tmp_path / "whole/live"), rtol=0, atol=0
    )


@pytest.mark.slow
@pytest.mark.parametrize("graceful", [True, False], ids=["stopped", "killed"])
def test_two_nodes_resume_together(tmp_path, steps, graceful):
    write_run(tmp_path, steps=48, peers=2)
    steps.pause_s = lambda step: 0.2

    async def interrupted(world):
        services = await start_pair(world)
        await until(services[0], reached(18))
        for service in services if graceful else ():
            await service.drain(8.0)

    async def resumed(world):
        statuses = await finish(world, *await start_pair(world))
        assert statuses[0]["run_samples_done"] == 48 * BATCH
        assert all(0 < status["samples_trained"] < 30 * BATCH for status in statuses)

    play(tmp_path, interrupted)
    play(tmp_path, resumed)


@pytest.mark.slow
def test_the_work_of_a_killed_peer_is_made_up(tmp_path, steps):
    write_run(tmp_path, peers=2)
    steps.pause_s = lambda step: 0.1

    async def script(world):
        node, first = await start(world, "one")
        async with trio.open_nursery() as doomed:
            _, second = await start(dataclasses.replace(world, nursery=doomed), "two", joins=node)
            await until(second, reached(7))
            doomed.cancel_scope.cancel()
        (status,) = await finish(world, first)
        assert status["run_samples_done"] == STEPS * BATCH

    play(tmp_path, script)
    assert len(steps.all()) == len(set(steps.all())) >= STEPS * BATCH


@pytest.mark.slow
def test_a_peer_on_standby_explains_it_follows_the_run_and_gets_the_model(tmp_path, steps):
    write_run(tmp_path, peers=2)
    steps.link_s, steps.pause_s = 1000.0, lambda step: 0.2

    async def script(world):
        services = await start_pair(world)
        await until(services[0], reached(STEPS - 6))
        (idle,) = (s.progress() for s in services if s.status()["standby_until_step"])
        assert (idle.resting, idle.problems, idle.samples_per_second) == (True, (), None)
        assert idle.step >= STEPS - 9
        assert "the final model (a spare" in progress_line(progress_view(idle, None))
        await finish(world, *services)

    play(tmp_path, script)


@pytest.mark.slow
def test_a_run_starts_from_the_checkpoint_of_another(tmp_path, steps):
    run_id = write_run(tmp_path, steps=6).run_id
    play(tmp_path, finish_alone)
    folder = next(tmp_path.glob(f"one/**/{run_id}/{FOLDER}"))
    final, *_ = whole_starts(run_id, scan(folder, run_id)[0], ("outer",))
    write_run(tmp_path, tail=start_table(dataclasses.asdict(final)))
    steps.sample_s = PATIENT_S

    async def script(world):
        await finish(world, *await start_pair(world))

    play(tmp_path, script)
    assert set(steps.all()) == set(range(STEPS * BATCH))
    assert len(steps.all()) <= (STEPS + 1) * BATCH  # the first batch precedes any plan


@pytest.mark.parametrize("length", [8, pytest.param(300, marks=pytest.mark.slow)])
@pytest.mark.parametrize("loss", [EXPLODED, pytest.param(math.nan, marks=pytest.mark.slow)])
def test_a_diverged_run_is_reported(tmp_path, monkeypatch, loss, length):
    write_run(tmp_path, steps=length)
    inject_loss(monkeypatch, loss)

    async def script(world):
        _, service = await start(world, "one")
        status = await until(service, lambda s: s["finished"] or "halted" in str(s["problems"]))
        assert not status["finished"]
        assert math.isfinite(status["loss"])

    play(tmp_path, script)


@pytest.mark.parametrize(
    "forge",
    [
        pytest.param(lambda plan: b"\xc1", marks=pytest.mark.slow),
        lambda plan: to_bytes(
            dataclasses.replace(plan, standby=(Standby(plan.shares[0].name, 99),))
        ),
    ],
    ids=["garbage", "endless standby"],
)
def test_a_malformed_plan_is_refused_and_blamed_on_its_donor(tmp_path, monkeypatch, forge):
    write_run(tmp_path, steps=4)

    async def script(world):
        node, first = await start(world, "one")
        await until(first, finished)
        monkeypatch.setattr(history, "to_bytes", forge)
        joiner, second = await start(world, "two", joins=node)
        status = await until(second, lambda _: joiner.machine.guard.faults())
        assert (status["adoptions"], status["finished"]) == (0, False)

    play(tmp_path, script)
