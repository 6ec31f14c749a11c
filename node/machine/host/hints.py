"""Make the commands that a message suggests address the same node and run as the user's own command."""

from __future__ import annotations

import itertools
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from typing import Final

from murmura.protocols.shown import shown

_QUOTED: Final = re.compile(
    r"(?P<member>(?:that|another) member [\w ]{,16})?`(?P<command>murmura [^`\n]+)`(?P<one> on one\b)?"
)
_NEEDS_NO_NODE: Final = re.compile(
    r"murmura (config data|demo|generate|help|invite --new|new|plan|run --help|service(?! install)|version)\b"
)
_FOR_OTHER_MACHINES: Final = re.compile(
    r'murmura (run .*--join [^"]|admit \S|amend --allow |owner --backup|relay\b)'
)
_NODE_FLAGS: Final = ("--state-dir", "--runtime-dir", "--config")
_RUN_FLAGS: Final = ("--join", "--run")
"""An empty value ignores a stored setting, which would otherwise select another run."""
_EXPORT: Final = re.compile(r"murmura (checkpoints )?export (?!RUN |.*--run\b)")

EXPORTED_RUN: Final = ContextVar("exported_run", default="")
"""The run that the current export command has named, as one shell word."""
IS_TRAIN: Final = ContextVar("is_train", default=False)
"""The current command is `murmura train`, which has the options of `new` and `run`."""
_CREATING: Final = re.compile(r"^murmura (?:new|run) (?:PATH|TEXT)(?!.*--join)(.*?)(?: > \S+)?$")
_CHOOSING_COLUMNS: Final = re.compile(r"murmura new PATH (--(?:\w+-)?column=.*)")
_COLUMN_FLAG: Final = re.compile(r"--((prompt|answer|rejected)-)?column(=.*)?")


def complete_hints(message: str) -> str:
    """Apply `complete_command` to each command in backticks, unless it is for another member."""

    def completed(match: re.Match[str]) -> str:
        is_for_another_member = match["member"] or match["one"]
        return match[0] if is_for_another_member else f"`{complete_command(match['command'])}`"

    return _QUOTED.sub(completed, message)


def complete_command(command: str) -> str:
    """Append the flags with which this process's command line has selected its node and run."""
    if (choice := _CHOOSING_COLUMNS.fullmatch(command)) and (creating := _creating_command()):
        return f"{creating} {choice[1]}"
    if IS_TRAIN.get():
        command = _CREATING.sub(r"murmura train DATA\1", command)
    if _NEEDS_NO_NODE.match(command) or _FOR_OTHER_MACHINES.match(command):
        return command
    if (run := EXPORTED_RUN.get()) and (export := _EXPORT.match(command)):
        word = f"--run={run}" if export[1] else run
        command = f"{export[0]}{word} {command[export.end() :]}"
    typed = dict(_flags(sys.argv[1:]))
    words = command.split()
    values = {flag: shlex.quote(shown(typed[flag])) for flag in _NODE_FLAGS if typed.get(flag)}
    if words[:2] == ["murmura", "run"]:
        values |= {flag: '""' for flag in _RUN_FLAGS if typed.get(flag) == ""}
    missing = (f"{flag} {value}" for flag, value in values.items() if flag not in words)
    return " ".join([command, *missing])


def _creating_command() -> str:
    """Return the user's `new` or `train` without its columns; empty if it cannot be shown as typed."""
    kept = ["murmura"]
    arguments = iter(sys.argv[1:])
    for argument in arguments:
        if not _COLUMN_FLAG.fullmatch(argument):
            kept.append(argument)
        elif "=" not in argument:
            next(arguments, None)
    line = shlex.join(kept)
    can_extend = kept[1:2] in (["new"], ["train"]) and "--" not in kept
    return line if can_extend and shown(line) == line and "`" not in line else ""


def _flags(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each argument with the value that it would have as a flag."""
    for argument, following in itertools.pairwise([*arguments, ""]):
        flag, equals, value = argument.partition("=")
        yield flag, value if equals else following
