"""Checkpoints of a node whose disk is full, missing or in the way: training goes on, and it is said."""

from __future__ import annotations

import dataclasses
import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from murmura.node import exit_codes
from murmura.node.errors import LostError
from murmura.node.machine.host.config import load
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.swarm.runtime.hosting.errors import ClosedError
from murmura.swarm.runtime.state import checkpoint_tensors
from murmura.swarm.runtime.state.abandoned import Abandoned, abandoned_checkpoints, scan_abandoned
from murmura.swarm.runtime.state.part import Part
from testkit.node.run.checkpointing import (
    COMPUTE,
    RUN,
    Offered,
    disk_is_full,
    part,
    unwritable,
    with_checkpoints,
)


def test_a_full_disk_is_said_and_the_next_write_that_fits_clears_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: Any) -> Any:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    async def body(checkpoints: Checkpoints, offered: Offered) -> None:
        await offered(1)
        with monkeypatch.context() as patch:
            patch.setattr(checkpoint_tensors, "_write_safetensors", full)
            await offered(2, fails=True)
        assert checkpoints.problem == "no checkpoint is written: No space left on device"
        assert checkpoints.status()["version"] == 1
        await offered(3)
        assert not checkpoints.problem
        assert checkpoints.status()["version"] == 3

    with_checkpoints(tmp_path, body)


def test_a_folder_that_cannot_be_made_is_said(tmp_path: Path) -> None:
    """As of a read-only disk: who runs the tests as root may write everywhere, so a file is in the way instead."""
    (tmp_path / "checkpoints").write_text("in the way")

    async def body(checkpoints: Checkpoints, offered: Offered) -> None:
        await offered(1, fails=True)
        assert checkpoints.problem.startswith("no checkpoint is written: ")
        assert checkpoints.status()["count"] == 0

    with_checkpoints(tmp_path, body)


def test_a_folder_that_vanishes_while_it_is_written_is_said_and_made_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = checkpoint_tensors._write_safetensors

    def and_vanish(*arguments: Any) -> Any:
        found = write(*arguments)
        shutil.rmtree(tmp_path / "checkpoints")
        return found

    async def body(checkpoints: Checkpoints, offered: Offered) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(checkpoint_tensors, "_write_safetensors", and_vanish)
            await offered(1, fails=True)
        assert checkpoints.problem == "no checkpoint is written: No such file or directory"
        await offered(2)
        assert not checkpoints.problem
        assert [c.manifest.version for c in await checkpoints.scan()] == [2]

    with_checkpoints(tmp_path, body)


def test_one_that_is_torn_afterwards_is_refused_and_the_one_before_is_there(tmp_path: Path) -> None:
    async def body(checkpoints: Checkpoints, offered: Offered) -> None:
        await offered(1)
        await offered(2)
        newest, before = await checkpoints.scan()
        newest.file.write_bytes(newest.file.read_bytes()[:-1])
        assert await checkpoints.load(newest, None) is None
        assert "bytes, its manifest says" in checkpoints.status()["refused"][0]["reason"]
        found = await checkpoints.load(before, None)
        assert found is not None
        assert found["w"].tolist() == [1.0, 1.0, 1.0]

    with_checkpoints(tmp_path, body)


def _manifests(folder: Path) -> list[str]:
    return [path.name for path in folder.glob("*/*.json")]


def test_what_is_put_aside_is_not_used_and_kept_until_the_next_time(tmp_path: Path) -> None:
    async def body(checkpoints: Checkpoints, offered: Offered) -> None:
        for version in (1, 2):
            await offered(version)
            aside = Path(checkpoints.put_aside())
            assert checkpoints.status()["count"] == 0
            assert await checkpoints.scan() == []
            assert [f"{version:012d}" in name for name in _manifests(aside)] == [True]
        await offered(3)
        assert [found.manifest.version for found in await checkpoints.scan()] == [3]

    with_checkpoints(tmp_path, body)


def test_who_begins_the_run_again_finds_nothing_of_before_and_loses_nothing(tmp_path: Path) -> None:
    async def body(checkpoints: Checkpoints, offered: Offered) -> None:
        await offered(1)
        config = dataclasses.replace(checkpoints._config, new_swarm=True)
        again = Checkpoints(config, tmp_path, RUN)
        async with trio.open_nursery() as nursery:
            await nursery.start(again.run)
            assert await again.scan() == []
            assert len(_manifests(tmp_path / "checkpoints-given-up")) == 1
            await again.save(part(2), COMPUTE)
            nursery.cancel_scope.cancel()
        async with trio.open_nursery() as nursery:  # its task begins again, the run does not
            await nursery.start(again.run)
            assert [found.manifest.version for found in await again.scan()] == [2]
            nursery.cancel_scope.cancel()

    with_checkpoints(tmp_path, body)


def test_a_folder_that_cannot_be_put_aside_is_said(tmp_path: Path) -> None:
    async def body(checkpoints: Checkpoints, offered: Offered) -> None:
        await offered(1)
        (tmp_path / "checkpoints-given-up").write_text("in the way")
        checkpoints.put_aside()
        assert "cannot be set aside" in checkpoints.problem

    with_checkpoints(tmp_path, body)


def test_the_last_version_of_a_run_is_written_whatever_the_pace(tmp_path: Path) -> None:
    """A run that is over has no later step that would make up for it, also when it took less than one interval."""

    async def main() -> None:
        checkpoints = Checkpoints(load({}, environ={"HOME": "/"}).config, tmp_path, RUN)
        async with trio.open_nursery() as nursery:
            await nursery.start(checkpoints.run)
            await checkpoints.offer(part(1), COMPUTE)
            assert checkpoints.status()["count"] == 0
            await checkpoints.offer(part(2), COMPUTE, last=True)
            assert [c.manifest.version for c in await checkpoints.scan()] == [2]
            nursery.cancel_scope.cancel()

    trio.run(main)


def broken(name: str) -> Part:
    def snapshot() -> Any:
        raise RuntimeError("CUDA error: device-side assert triggered")

    return Part(name, 5, snapshot, lambda _: None)


def leave_with(folder: Path, parts: list[Part], *, time_s: float = 60.0) -> Checkpoints:
    """Write these as a node that leaves, and return what stands."""

    async def main() -> Checkpoints:
        checkpoints = Checkpoints(load({}, environ={"HOME": "/"}).config, folder, RUN)
        async with trio.open_nursery() as nursery:
            await nursery.start(checkpoints.run)
            with trio.move_on_after(time_s):
                await checkpoints.save_last(parts, COMPUTE)
            nursery.cancel_scope.cancel()
        return checkpoints

    return trio.run(main)


@pytest.mark.parametrize("make", [broken, unwritable])
def test_one_part_that_cannot_be_written_keeps_no_other_from_it(
    tmp_path: Path, make: Callable[[str], Part]
) -> None:
    parts = [part(1), make("stage/1"), dataclasses.replace(part(2), name="stage/2")]
    checkpoints = leave_with(tmp_path, parts)
    assert checkpoints.status()["count"] == 2
    assert checkpoints.problem.startswith("no checkpoint of stage/1 is written: ")
    assert checkpoints.lost.keys() == {"stage/1"}
    with pytest.raises(LostError, match="left, but stage/1 could not be written") as left:
        checkpoints.require_written()
    assert left.value.exit_code == exit_codes.LOST


def test_one_part_that_cannot_be_tidied_away_keeps_no_other_from_being_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any, **__: Any) -> Any:
        raise ZeroDivisionError

    monkeypatch.setattr("murmura.node.stored.checkpoints.files.expired", fail)
    checkpoints = leave_with(tmp_path, [part(1), dataclasses.replace(part(2), name="stage/2")])
    assert checkpoints.status()["count"] == 2
    checkpoints.require_written()


def test_parts_that_nothing_has_reached_are_written_last_and_no_loss(tmp_path: Path) -> None:
    names = [f"expert/{index}" for index in range(3)]
    parts = [dataclasses.replace(part(index), name=name) for index, name in enumerate(names)]
    checkpoints = leave_with(tmp_path, parts, time_s=0.0)
    assert checkpoints.lost == dict.fromkeys(names[1:], "there was no time left")
    checkpoints = leave_with(tmp_path, parts)
    assert checkpoints.status()["count"] == 3
    checkpoints.require_written()
    checkpoints.leave_with([*parts, part(7)])  # and then something ends it at once
    assert checkpoints.lost.keys() == {"stage/0"}


def paths_in(folder: Path) -> set[Path]:
    return set(folder.rglob("*"))


@pytest.mark.parametrize("fails_in", ["_write_safetensors", "to_json"])
@pytest.mark.parametrize("name", ["stage/0", "stage/1"])
def test_a_part_that_cannot_be_abandoned_leaves_a_shared_directory_as_it_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails_in: str, name: str
) -> None:
    async def body(checkpoints: Checkpoints, offered: Offered) -> None:
        first = await checkpoints.abandon(part(5), COMPUTE, steps=3)
        before = paths_in(tmp_path)
        monkeypatch.setattr(checkpoint_tensors, fails_in, disk_is_full)
        second = dataclasses.replace(part(6), name=name, version=5)
        assert await checkpoints.abandon(second, COMPUTE, steps=3) == Abandoned(5, 3)
        assert paths_in(tmp_path) == before
        assert checkpoints.abandoned == [first]
        (kept,) = abandoned_checkpoints(tmp_path, RUN)
        assert await checkpoints.load(kept, None) is not None

    with_checkpoints(tmp_path, body)


def without_facts(name: str) -> Part:
    return dataclasses.replace(part(5), name=name, facts=lambda version: [][version])


def interrupted(name: str) -> Part:
    def snapshot() -> Any:
        raise ClosedError("the compute thread is closing")

    return Part(name, 5, snapshot, lambda _: None)


@pytest.mark.parametrize("make", [broken, unwritable, without_facts, interrupted])
def test_abandoning_a_faulty_part_is_reported_and_does_not_raise(
    tmp_path: Path, make: Callable[[str], Part]
) -> None:
    async def body(checkpoints: Checkpoints, offered: Offered) -> None:
        assert await checkpoints.abandon(make("stage/1"), COMPUTE, steps=3) == Abandoned(5, 3)
        assert checkpoints.problem.startswith("no checkpoint of stage/1 is written: ")
        assert checkpoints.abandoned == [Abandoned(5, 3)]
        assert not scan_abandoned(tmp_path)

    with_checkpoints(tmp_path, body)


def test_abandoning_does_not_raise_when_the_directory_cannot_be_listed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body(checkpoints: Checkpoints, offered: Offered) -> None:
        monkeypatch.setattr(
            "murmura.node.stored.checkpoints.abandoned_work.scan_abandoned", disk_is_full
        )
        item = await checkpoints.abandon(part(5), COMPUTE, steps=3)
        assert item.checkpoint is not None
        assert checkpoints.abandoned == [item]

    with_checkpoints(tmp_path, body)
