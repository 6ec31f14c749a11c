"""`murmura checkpoints delete`: frees what it says, of the run that was named, and of no other."""

from __future__ import annotations

import dataclasses
import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from murmura.node.commands.cli.commands.checkpoints import command
from murmura.node.errors import NodeError
from murmura.node.stored.run.disk import KEPT
from murmura.protocols.run import RunSpec
from testkit.swarm.tiny import tiny_run


def made(state: Path, name: str) -> tuple[RunSpec, Path]:
    run = dataclasses.replace(tiny_run(), name=name)
    folder = state / "runs" / str(run.run_id)
    for kept in KEPT:
        (folder / kept / "part").mkdir(parents=True)
        (folder / kept / "part" / "file").write_bytes(bytes(1000))
    (folder / "run.msgpack").write_bytes(run.canonical_bytes())
    return run, folder


def deleted(state: Path, *words: str, answer: str = "") -> Result:
    arguments = ["delete", *words, "--state-dir", str(state)]
    return CliRunner().invoke(command, arguments, input=answer)


def test_what_was_named_goes_and_the_run_stays_known(tmp_path: Path) -> None:
    run, folder = made(tmp_path, "letters")
    _, other = made(tmp_path, "poems")
    assert "--yes" in str(deleted(tmp_path, "letters", "--json").exception)
    shown = deleted(tmp_path, "letters", "--json", "--yes")
    assert json.loads(shown.output)["bytes"] == 1000 * len(KEPT)
    assert [path.name for path in folder.iterdir()] == ["run.msgpack"]
    assert len(list(other.iterdir())) == len(KEPT) + 1
    assert isinstance(deleted(tmp_path, "nothing").exception, NodeError)
    again = deleted(tmp_path, str(run.run_id)[:10], "--yes")
    assert "0.0 MB" in again.output


@pytest.mark.parametrize("answer", ["n\n", "\n", ""])
def test_nothing_goes_without_a_yes(tmp_path: Path, answer: str) -> None:
    _, folder = made(tmp_path, "letters")
    shown = deleted(tmp_path, "letters", answer=answer)
    assert shown.exit_code == 1
    assert len(list(folder.iterdir())) == len(KEPT) + 1
