"""Caches give way to results, and results that met a full disk are stored once there is room."""

from __future__ import annotations

import dataclasses
import errno
import os
import re
from functools import partial

import pytest
import torch
import trio

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.daemon.amendments.service import Amendments
from murmura.node.daemon.training.restart import wait_until_stored
from murmura.node.errors import LostError, NodeError
from murmura.node.machine.banning import Banning
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.files import write_atomically
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.checkpoints.room import Room
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.protocols.learning.validation import Validation
from murmura.protocols.owner.amendments.amendment import Access
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.pipeline.recovery.journal import Journal
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.state.abandoned import abandoned_checkpoints, scan_abandoned
from murmura.swarm.runtime.state.best_files import BestPart, scan_best
from murmura.swarm.runtime.state.files import replacing
from testkit.node.collective_runs import finished, play, train, until
from testkit.node.nodes import invite_of
from testkit.node.run.checkpointing import COMPUTE, RUN, disk_is_full, eventually, part
from testkit.protocols.chains import EMPTY, STRANGER, amended, phase
from testkit.world.disk import Disks
from tests.node.text_runs import write_run

USED, NEEDED = "a" * 64, "b" * 64


@pytest.fixture
def full():
    """The set of directories whose disk is full."""
    disks = Disks()
    with disks.installed():
        yield disks.full


async def started(world, folder):
    config = NodeConfig(checkpoint_every_steps=1)
    checkpoints = Checkpoints(config, folder, RUN, Room(folder, runs=world.folder))
    await world.nursery.start(checkpoints.run)
    return checkpoints


def touch(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as file:
        file.write(b"x")


@pytest.mark.parametrize(
    ("in_the_way", "last", "left", "written"),
    [
        (f"run/shards/{USED}.text", False, {NEEDED, "notes"}, 1),
        (f"old/shards/{USED}.shard", True, {NEEDED, "notes"}, 1),
        (f"run/shards/{NEEDED}.text", True, {"notes"}, 1),
        (f"run/shards/{NEEDED}.text", False, {NEEDED, "notes"}, 0),
    ],
)
def test_cached_shards_give_way(tmp_path, monkeypatch, in_the_way, last, left, written):
    for name in f"{USED}.text", f"{NEEDED}.text", "notes.txt":
        touch(tmp_path / "run" / "shards" / name)
    touch(blocker := tmp_path / in_the_way)
    monkeypatch.setattr(os, "fsync", lambda descriptor: blocker.exists() and disk_is_full())

    async def script(world):
        checkpoints = await started(world, tmp_path / "run")
        checkpoints.room.in_use = lambda: {NEEDED}
        while not (checkpoints.problem or checkpoints.status()["count"]):
            await checkpoints.offer(part(1), COMPUTE, last=last)
            await trio.sleep(0.05)
        assert checkpoints.status()["count"] == written

    play(tmp_path, script)
    assert {path.stem for path in tmp_path.glob("*/shards/*")} == left


def test_every_result_is_stored_once_there_is_room(tmp_path, full):
    async def script(world):
        checkpoints = await started(world, tmp_path)
        world.nursery.start_soon(checkpoints.keep_retrying, lambda: [part(9)], COMPUTE)
        full.add(tmp_path)
        weights = torch.ones(3)
        old = dataclasses.replace(part(5), snapshot=lambda: (5, {"w": weights.clone()}))
        item = await checkpoints.abandon(old, COMPUTE, steps=4)
        weights.zero_()
        checkpoints.best.retain(BestPart("model", Validation(9, 1.0)), lambda: {"w": weights})
        await checkpoints.offer(part(9), COMPUTE, last=True)
        await checkpoints.store("the score", partial(touch, tmp_path / "score"))
        await trio.sleep(3)
        assert "No space left" in checkpoints.problem
        assert len(checkpoints.unsaved) == 3

        full.clear()
        await eventually(lambda: not checkpoints.problem)
        checkpoints.require_written()
        assert [found.manifest.version for found in await checkpoints.scan()] == [9]
        assert scan_best(tmp_path / "checkpoints", RUN)[0]
        assert (tmp_path / "score").exists()
        assert item.as_in(checkpoints.abandoned).checkpoint
        (kept,) = abandoned_checkpoints(tmp_path, RUN)
        assert (await checkpoints.load(kept, None))["w"].tolist() == [1, 1, 1]

    play(tmp_path, script)


@pytest.mark.parametrize(
    ("fits_in_memory", "steps", "kept"),
    [(False, [4], []), (True, [4, 2], [4]), (True, [2, 4], [4])],
)
def test_abandoned_work_that_was_dropped_is_reported_at_a_stop(
    tmp_path, monkeypatch, full, fits_in_memory, steps, kept
):
    monkeypatch.setattr(spool, "is_large", lambda size: not fits_in_memory)

    async def script(world):
        checkpoints = Checkpoints(NodeConfig(), tmp_path, RUN)
        full.add(tmp_path)
        old = dataclasses.replace(part(5), live=part(5).snapshot)
        for count in steps:
            await checkpoints.abandon(old, COMPUTE, steps=count)
        full.clear()
        await checkpoints.save_last([part(9)], COMPUTE)
        assert [item.steps for item in scan_abandoned(tmp_path)] == kept
        with pytest.raises(LostError, match=r"abandoned work on .* No space"):
            checkpoints.require_written()

    play(tmp_path, script)


def test_a_stop_tries_again_and_reports_what_is_still_unsaved(tmp_path, full):
    async def script(world):
        checkpoints = Checkpoints(NodeConfig(), tmp_path, RUN)
        full.add(tmp_path)
        await checkpoints.store("the score", partial(touch, tmp_path / "score"))
        await checkpoints.save_last([], COMPUTE)
        with pytest.raises(LostError, match="the score could not be written: No space"):
            checkpoints.require_written()
        full.clear()
        await checkpoints.drain(1.0)
        checkpoints.require_written()

    play(tmp_path, script)


def test_only_a_full_disk_is_waited_for(tmp_path):
    async def script(world):
        checkpoints, seen = Checkpoints(NodeConfig(), tmp_path, RUN), []

        async def read():
            seen.append(checkpoints.problem)
            raise DataError("no tokens") from OSError(errno.EIO if seen[1:] else errno.EDQUOT, "")

        with pytest.raises(DataError):
            await checkpoints.with_room(read)
        assert [*seen, checkpoints.problem] == ["", "waiting for disk space: no tokens", ""]

    play(tmp_path, script)


def test_an_amendment_is_stored_once_there_is_room(tmp_path, full):
    chain = amended(EMPTY, access=Access(banned=(STRANGER.peer_id,)))

    async def script(world):
        owner = await world.node(spec=chain.original)
        member = await world.node(join=invite_of(owner))
        await member.joining.run_known.wait()
        Store(owner.membership.folder, chain.original).keep(chain)
        full.add(member.membership.folder)
        for service in member.checkpoints, Amendments(member), Amendments(owner):
            await world.nursery.start(service.run)
        await eventually(lambda: "an amendment" in member.checkpoints.unsaved)
        full.clear()
        await eventually(lambda: not member.checkpoints.problem)
        assert Store(member.membership.folder, chain.original).newest().rank == chain.rank

    play(tmp_path, script)


def test_the_restart_for_an_amendment_waits_until_its_phase_is_stored(tmp_path, full):
    chain = amended(EMPTY, phase=phase())

    async def script(world):
        node = await world.node(spec=chain.original, train=False, host=False)
        store = Store(node.membership.folder, chain.original)
        store.keep(chain)
        full.add(node.membership.folder)
        for service in node.checkpoints, node.machine.pausing, Amendments(node):
            await world.nursery.start(service.run)
        await node.machine.lifecycle.drain_asked.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_until_stored, node.machine, node.checkpoints)
            await eventually(lambda: "the next phase" in node.machine.lifecycle.delay)
            full.clear()
        store.enter_scheduled()
        assert store.active().rank == chain.rank

    play(tmp_path, script)


def test_the_latest_bans_are_stored_once_there_is_room(tmp_path, full):
    async def script(world):
        node = await world.node(run=world.run_file())
        await world.nursery.start(node.checkpoints.run)
        full.add(node.machine.paths.state_dir)
        for reason in "first", "second":
            node.machine.banning.ban(STRANGER.peer_id, reason)
        assert "the list of bans is not stored" in node.checkpoints.problem
        full.clear()
        await eventually(lambda: not node.checkpoints.problem)
        restarted = Banning(
            node.machine.paths.state_dir, node.machine.host, node.machine.network.unix_s
        )
        assert [ban.reason for ban in restarted.live()] == ["second"]

    play(tmp_path, script)


def test_a_file_that_does_not_change_needs_no_room(tmp_path, full):
    write_atomically(tmp_path / "file", b"same")
    full.add(tmp_path)
    write_atomically(tmp_path / "file", b"same")
    with pytest.raises(NodeError):
        write_atomically(tmp_path / "file", b"other")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "table"),
    [("collective", ""), ("pipeline", "stages = 1"), ("moe", "grid = [2]\nhidden = 8")],
)
def test_a_node_that_starts_on_a_full_disk_trains_once_there_is_room(tmp_path, full, mode, table):
    (text := tmp_path / "text.txt").write_text("".join(f"{n} bottles\n" for n in range(400)))
    data = re.search(r"(?ms)^\[data\].*?(?=^\[model\])", run_file_for(str(text), context=16))[0]
    run = (
        f'name = "bottles"\nmode = "{mode}"\n{data}[{mode}]\n{table}\n[training]\nsteps = 3\n'
        "[model]\nlayers = 2\nwidth = 8\nheads = 1\ncontext = 16\n"
    )

    async def script(world):
        node = await world.node(run=world.run_file(run), threads=1, nice=0)
        await world.nursery.start(node.checkpoints.run)
        full.add(node.membership.folder)
        service = await train(world, node)
        await eventually(lambda: "cannot store the run's tokens" in node.checkpoints.room.problem)
        full.clear()
        await until(service, lambda status: status["finished"] and not status["problems"])

    play(tmp_path, script)


@pytest.mark.slow
@pytest.mark.guard
@pytest.mark.parametrize("mode", ["collective", "gossip", "pipeline"])
def test_a_final_model_outlasts_a_full_disk(tmp_path, monkeypatch, full, mode):
    append = Journal.append  # it does not flush
    monkeypatch.setattr(Journal, "append", lambda *args: disk_is_full() if full else append(*args))
    write_run(tmp_path)
    text = (tmp_path / "run.toml").read_text().replace('"collective"', f'"{mode}"')
    if mode == "pipeline":
        text = text.replace("batch = 2\n", "") + "[pipeline]\nstages = 1\n"

    async def script(world):
        node = await world.node(run=world.run_file(text), threads=1, nice=0)
        await world.nursery.start(node.checkpoints.run)
        full.add(node.membership.folder)
        await until(service := await train(world, node), finished)
        await eventually(lambda: node.checkpoints.unwritten)
        full.clear()
        await eventually(lambda: not (node.checkpoints.problem or service.progress().problems))
        assert (await node.checkpoints.scan())[0].manifest.version >= 3

    play(tmp_path, script)
