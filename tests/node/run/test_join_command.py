"""The printed join command has what a peer needs in order to train."""

from __future__ import annotations

import dataclasses
import shlex
from pathlib import Path

import pytest

from murmura.node.commands.cli.commands import run as run_command
from murmura.node.daemon.assembly import daemon
from murmura.node.daemon.monitoring.terminal import checkpoint_line
from murmura.node.machine.host.systemd import Supervisor
from murmura.node.stored.run.join_command import JoinCommand, join_command
from murmura.protocols.run import ExamplesSpec, OwnDataSpec
from testkit.node.collective_runs import finished, play, train, until
from testkit.node.nodes import RUN_TOML, World, make_startup
from tests.node.text_runs import write_run

EXAMPLES = ExamplesSpec(kind="examples", sha256="0" * 64)


def command_for(folder: Path, place: str = "letters", data=None, **flags) -> JoinCommand:
    startup = make_startup(folder / "state", run=write_run(folder), **{"private": False} | flags)
    membership = startup.membership
    membership.spec = dataclasses.replace(membership.spec, data=data or membership.spec.data)
    return join_command(membership, startup.effective.config, place)


@pytest.mark.trio
def test_the_printed_command_trains_and_each_stop_names_its_checkpoint(
    tmp_path, capsys, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    run_file = write_run(tmp_path)

    async def script(world: World) -> None:
        first = await world.node("one", run=run_file, private=False, threads=1, nice=0)
        first.transfers.data_place = str(tmp_path / "letters")
        daemon._say_ready(first, Supervisor({}), aloud=True)
        words = shlex.split(capsys.readouterr().out)
        assert words[:4] == ["murmura", "run", "letters", "--join"]
        given = run_command.command.make_context("run", words[2:]).params
        await world.nursery.start(first.checkpoints.run)
        assert checkpoint_line(first).startswith("no checkpoint was written")
        await until(await train(world, first), finished)
        assert checkpoint_line(first).startswith("checkpoint saved at step 3; `murmura export")

        second = await world.node(
            "two", join=given["join"], data=given["text"], threads=1, nice=0, checkpoints=False
        )
        await second.joining.run_known.wait()
        status = await until(await train(world, second), finished)
        assert status["in_run"]
        assert status["problems"] == []
        assert not len(first.transfers.given), "the text is not shared"
        assert checkpoint_line(second).endswith("checkpoints are turned off")

    play(tmp_path, script)


@pytest.mark.parametrize(
    ("flags", "data", "says"),
    [
        ({}, "letters", "--share-text"),
        ({"share_text": True}, "", "anyone who finds it"),
        ({"private": True}, "", "anyone with the invite"),
        ({"private": True, "train": False}, "letters", "needs a copy"),
        ({"share_text": True, "train": False}, "letters", "needs a copy"),
    ],
)
def test_the_text_is_named_unless_this_node_serves_it(tmp_path, flags, data, says):
    command = command_for(tmp_path, **flags)
    assert command.data == data
    assert says in command.note
    assert command.text("murmura1x").endswith(" --join murmura1x")


def test_a_node_that_does_not_train_serves_a_text_that_it_has(tmp_path):
    assert not command_for(tmp_path, str(tmp_path), private=True, train=False).data


def test_the_place_of_own_data_is_never_named(tmp_path):
    command = command_for(tmp_path, "diary", OwnDataSpec(kind="own"), private=True)
    assert command.text() == "murmura run YOUR_DATA --join INVITE"
    assert "diary" not in command.note


@pytest.mark.parametrize(("pattern", "data"), [("{stdlib}/**/*.py", ""), ("/raw", "/raw")])
def test_raw_text_is_not_served_even_in_a_private_run(tmp_path, pattern, data):
    (tmp_path / "run.toml").write_text(RUN_TOML.replace("{stdlib}/**/*.py", pattern))
    startup = make_startup(tmp_path / "state", run=str(tmp_path / "run.toml"), private=True)
    assert join_command(startup.membership, startup.effective.config, pattern).data == data


@pytest.mark.parametrize(
    ("place", "word"),
    [
        ("/home/ann/work/letters", "letters"),
        ("/home/ann/work/old/letters", "./old/letters"),
        ("/home/ann/work/-x", "./-x"),
        ("/home/ann/work", "~/work"),
        ("/home/ann/Oma's; letters", "~/'Oma'\"'\"'s; letters'"),
        ("/srv/*.txt", "'/srv/*.txt'"),
        ("{stdlib}/*.py", "'{stdlib}/*.py'"),
        ("/home/ann/.cache/hub/datasets--openai--gsm8k/snapshots/0a1b", "openai/gsm8k@0a1b"),
        ("", "PATH"),
    ],
)
def test_the_place_is_one_shell_word_without_the_home_directory(tmp_path, monkeypatch, place, word):
    monkeypatch.setenv("HOME", "/home/ann")
    monkeypatch.setattr(Path, "cwd", lambda: Path("/home/ann/work"))
    assert command_for(tmp_path, place, EXAMPLES).data == word


def test_a_helper_has_no_data_at_a_path_that_cannot_be_examined(tmp_path):
    place = "/" + "x" * 300 + "/letters"  # fails like a forbidden path, even for root
    command = command_for(tmp_path, place, private=True, train=False, host=False)
    assert "letters" in command.text("INVITE")
