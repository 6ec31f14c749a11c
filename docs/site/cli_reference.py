"""The command-line reference: the `--help` of every command."""

from __future__ import annotations

import copy
from collections.abc import Iterator

import click

from murmura.node.commands.cli.entry import SHOWS_ALL, murmura

_COMMON = ("--json", "--state-dir", "--runtime-dir", "--config")


def page() -> Iterator[str]:
    yield "# Command-line reference"
    yield (
        "`make reference` generates this page from the `--help` of every command."
        " The [node reference](node.md) has exit codes and notes on settings."
    )
    settings = murmura.context_settings | {"help_option_names": []}
    context = click.Context(murmura, info_name="murmura", terminal_width=88, **settings)
    context.meta[SHOWS_ALL] = True
    status = murmura.get_command(context, "status")
    common = [param.get_help_record(context) for param in status.params if param.opts[0] in _COMMON]
    yield "Every command takes `-h` or `--help`, and many take these options:"
    yield "\n".join(f"- `{flag}`: {meaning}" for flag, meaning in common)
    yield from _sections(context, common)


def _sections(context: click.Context, common: list[tuple[str, str]]) -> Iterator[str]:
    command = copy.copy(context.command)
    shared = [param for param in command.params if param.get_help_record(context) in common]
    command.params = [param for param in command.params if param not in shared]
    yield f"## {context.command_path}"
    yield f"```text\n{command.get_help(context)}\n```"
    if shared:
        yield f"Also: {', '.join(f'`{param.opts[0]}`' for param in shared)}."
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            child = click.Context(command.get_command(context, name), context, name)
            yield from _sections(child, common)
