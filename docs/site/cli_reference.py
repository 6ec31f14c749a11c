"""The command-line reference: the `--help` of every command."""

from __future__ import annotations

from collections.abc import Iterator

import click

from murmura.node.commands.cli.entry import murmura


def page() -> Iterator[str]:
    yield "# Command-line reference"
    yield (
        "`make reference` generates this page from the `--help` of every command."
        " The [node reference](node.md) has exit codes and notes on settings."
    )
    settings = murmura.context_settings
    yield from _sections(click.Context(murmura, info_name="murmura", terminal_width=88, **settings))


def _sections(context: click.Context) -> Iterator[str]:
    yield f"## {context.command_path}"
    yield f"```text\n{context.get_help()}\n```"
    if isinstance(group := context.command, click.Group):
        for name in group.list_commands(context):
            yield from _sections(click.Context(group.get_command(context, name), context, name))
