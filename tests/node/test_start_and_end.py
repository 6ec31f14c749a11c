"""What a node says and does at the start and the end of a run."""

from dataclasses import replace

import pytest
import trio

from murmura.node.daemon.completion.job import Job
from murmura.node.daemon.completion.service import Completion
from murmura.node.daemon.handlers.members import member_rows
from murmura.node.daemon.monitoring import terminal
from murmura.node.daemon.monitoring.status import unhealthy_reasons
from murmura.node.daemon.training.service import FINAL_EVALUATION
from murmura.node.errors import NodeError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.learning.divergence import HALTED
from murmura.swarm.mode import Progress
from testkit.node.collective_runs import finished, play, until
from testkit.node.nodes import invite_of
from testkit.node.short_runs import finish, start, write_run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("mode", ["collective", "gossip", "pipeline", "moe"])
def test_a_node_that_never_had_a_peer_resumes_without_waiting_for_one(tmp_path, monkeypatch, mode):
    for wait in (
        "collective.progress.CONTACTS_WAIT_S",
        "gossip.joining.CONTACTS_WAIT_S",
        "moe.returning.RETURN_S",
    ):
        monkeypatch.setattr(f"murmura.protocols.{wait}", 1e9)
    write_run(tmp_path, mode, steps=10_000)
    steps = [0]

    async def script(world):
        _, service = await start(world, "one")
        await until(service, lambda status: (status["step"] or 0) > steps[-1] + 5)
        await service.drain(4.0)
        steps.append(service.progress().step)

    play(tmp_path, script)
    play(tmp_path, script)


def test_a_node_says_that_it_waits_for_members_and_then_lists_them(tmp_path):
    write_run(tmp_path, "collective", nodes=2)

    async def script(world):
        first, service = await start(world, "one")
        await until(service, lambda status: status["in_run"])
        assert "waiting for 1 more peer" in terminal.progress_line(terminal.present_view(first))
        second = await world.node("two", join=invite_of(first))
        await second.joining.run_known.wait()
        rows = await member_rows(first, {})
        assert [row["address"] for row in rows] == [f"/p2p/{n.peer_id}" for n in (first, second)]
        assert {row["status"]["run_name"] for row in rows} == {"final"}

    play(tmp_path, script)


def test_a_finished_run_that_is_reopened_alone_is_healthy(tmp_path):
    finish(tmp_path, "collective", nodes=2)

    async def script(world):
        node, service = await start(world, "two")
        await until(service, finished)
        await trio.sleep(60)
        assert node.machine.lifecycle.snapshot.state == "isolated"
        assert unhealthy_reasons(node) == []

    play(tmp_path, script)


def test_the_end_is_announced_after_the_score_and_a_warning_is_retracted(
    tmp_path, monkeypatch, capsys
):
    write_run(tmp_path, "collective", nodes=2)

    async def script(world):
        node, service = await start(world, "one")
        world.nursery.start_soon(terminal.show, node)
        for progress, line in (
            (Progress(step=1, finished=False, waiting_for="nothing: export"), FINAL_EVALUATION),
            (Progress(steps=1, finished=True, warnings=("no copy: wait",)), "warning: no copy"),
            (Progress(steps=1, finished=True), "no longer applies: no copy\n"),
        ):
            monkeypatch.setattr(service._mode, "progress", lambda progress=progress: progress)
            await trio.sleep(20)
            assert line in capsys.readouterr().out

    play(tmp_path, script)


@pytest.mark.parametrize("fault", ["diverged", "does not exist", "stopped before"])
def test_a_job_without_its_export_stops_the_node_and_fails(tmp_path, monkeypatch, fault):
    write_run(tmp_path, "collective", nodes=2)
    (tmp_path / "out").mkdir()
    job = Job(export=tmp_path / "out" / "model", exits=True)

    async def script(world):
        node, service = await start(world, "one")
        world.nursery.start_soon(
            node.machine.services.keep_running, Completion(node, lambda: {"last_contacts": []})
        )
        world.nursery.start_soon(job.run, node)
        await trio.sleep(5)
        assert node.machine.lifecycle.takes_work
        progress = Progress(finished=True)
        if fault == "diverged":
            progress = Progress(finished=False, waiting_for=HALTED, problems=(fault,))
        elif fault == "does not exist":
            (tmp_path / "out").rmdir()
        else:
            node.machine.lifecycle.drain("a signal")
        monkeypatch.setattr(service._mode, "progress", lambda: progress)
        with trio.fail_after(60):
            await node.machine.lifecycle.drain_asked.wait()

    play(tmp_path, script)
    with pytest.raises(NodeError, match=fault):
        job.require_done()


def test_a_node_that_will_have_no_model_is_refused_before_training(tmp_path):
    write_run(tmp_path, "moe")
    run = read_run_file(tmp_path / "run.toml")
    Job(export=tmp_path / "model").check(NodeConfig(train=False), run)
    with pytest.raises(NodeError, match="a helper"):
        Job(export=tmp_path / "model").check(NodeConfig(host=False, train=False), run)


def test_a_job_neither_exports_nor_exits_while_a_run_is_queued(tmp_path, monkeypatch):
    write_run(tmp_path, "collective")
    path = tmp_path / "model"
    job = Job(export=path, exits=True)
    queue = []

    async def script(world):
        node, service = await start(world, "one")
        world.nursery.start_soon(
            node.machine.services.keep_running, Completion(node, lambda: {"last_contacts": []})
        )
        await until(service, finished)
        with monkeypatch.context() as patch:
            patch.setattr(service._mode, "progress", lambda: Progress(finished=False))
            world.nursery.start_soon(job.run, node, lambda: bool(queue))
            await trio.sleep(5)
            queue.append("second")
            await trio.sleep(2)
        await trio.sleep(30)
        assert node.machine.lifecycle.takes_work
        assert not path.exists()
        queue.clear()
        with trio.fail_after(60):
            await node.machine.lifecycle.drain_asked.wait()
        job.require_done()

        job.keep_earlier_export(node.run)
        assert job.export == path
        later = replace(node.run, name="queued after the export")
        job.keep_earlier_export(later)
        job.check(node.machine.config, later)

    play(tmp_path, script)
