"""A suggested command addresses the node and the run of the command that printed it."""

import ast
import inspect
import logging
import shlex
import sys

import click
import pytest

from murmura.node.commands.cli.entry import run
from murmura.node.commands.create import downloads
from murmura.node.daemon.monitoring.terminal import _say, end_lines, first_lines
from murmura.node.machine.host.hints import complete_command, complete_hints
from murmura.node.machine.host.logs import TerminalFormatter
from murmura.node.stored.amendments import continuing
from murmura.node.stored.run.join_command import JoinCommand
from murmura.protocols import founding
from murmura.swarm.mode import Progress
from murmura.swarm.pipeline.recovery import restarting
from tests.node.cli.flags import COMMANDS, unknown_flags
from tests.node.cli.messages import strings


@pytest.fixture
def typed(monkeypatch):
    return lambda line: monkeypatch.setattr(sys, "argv", ["murmura", *shlex.split(line)])


@pytest.mark.parametrize(
    ("line", "hint", "added"),
    [
        ("run --join murmura1secret --run run.toml", "run", ""),
        ("run text --join ''", "run --share-text", ' --join ""'),
        ("run text --join=", "status", ""),
        ("status --state-dir a --state-dir='my node'", "export PATH", " --state-dir 'my node'"),
        ("run --config c --runtime-dir r", "stop", " --runtime-dir r --config c"),
        ("run --state-dir a", "run --state-dir DIR", ""),
        ("run --state-dir a", "run letters --join INVITE", ""),
        ("run --state-dir a", 'run letters --join ""', " --state-dir a"),
    ],
)
def test_a_hint_repeats_the_flags_that_it_needs(typed, line, hint, added):
    typed(line)
    assert complete_hints(f"try `murmura {hint}`") == f"try `murmura {hint}{added}`"


@pytest.mark.parametrize(
    ("module", "command"),
    [
        (continuing, "murmura amend --key FILE"),
        (downloads, "murmura run --model DIR"),
        (restarting, "murmura run --new-epoch"),
        (founding, "murmura resume --force"),
    ],
)
def test_a_hint_for_another_member_does_not_get_this_nodes_directory(typed, module, command):
    typed("amend --state-dir a")
    texts = (text for _, text, _ in strings(ast.parse(inspect.getsource(module))))
    hints = [text for text in texts if f"`{command}`" in text]
    assert hints
    for hint in hints:
        completed = complete_hints(f"{hint}; see `murmura status`")
        assert completed == f"{hint}; see `murmura status --state-dir a`"


def test_the_flags_go_to_exactly_the_commands_that_take_them(typed):
    flags = "--state-dir a --runtime-dir b --config c"
    typed(f"run {flags}")
    for name, command in COMMANDS.items():
        if not isinstance(command, click.Group):
            is_completed = complete_command(f"murmura {name}").endswith(flags)
            is_for_this_machine = name != "relay"
            assert is_completed == (is_for_this_machine and not unknown_flags(flags, name)), name


def test_a_terminal_shows_complete_hints(typed, capsys):
    typed("run text --state-dir a --join ''")
    for line in first_lines(JoinCommand()):
        _say(line)
    assert '`murmura run --state-dir a --join ""` resumes' in capsys.readouterr().out
    summary = end_lines(Progress(steps=1), "text", 1.0, None)
    assert "murmura export text.safetensors --state-dir a, then" in summary
    record = logging.makeLogRecord({"msg": "see `murmura status`", "levelno": logging.INFO})
    assert TerminalFormatter().format(record) == "see `murmura status --state-dir a`"


def test_an_error_has_complete_hints(typed, tmp_path, capsys):
    typed(f"amend --state-dir {tmp_path}")
    run(sys.argv[1:])
    assert f"`murmura run --state-dir {tmp_path}` starts one" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("line", "start"),
    [
        ("new a.csv --model m", "new a.csv --model m"),
        ("train 'my rows.csv' --model=m -o out", "train 'my rows.csv' --model=m -o out"),
        ("train --prompt-column x a.csv --answer-column=y --column z", "train a.csv"),
        ("new 'a`b.csv'", "new PATH"),
        ("new 'a\x1b[2J.csv'", "new PATH"),
        ("new -- -a.csv", "new PATH"),
        ("run a.csv --model m", "new PATH"),
    ],
)
def test_advice_on_columns_repeats_the_typed_command(typed, line, start):
    typed(line)
    columns = "--prompt-column='the text' --answer-column=label"
    assert complete_hints(f"use `murmura new PATH {columns}`") == f"use `murmura {start} {columns}`"
