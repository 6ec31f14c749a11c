"""Finds the flags in a text that no command accepts."""

from __future__ import annotations

import re
from collections.abc import Iterator

import click

from murmura.node.commands.cli.entry import ALIASES, murmura

FLAG = re.compile(r"(?<![\w-])--[a-z][a-z0-9-]*")


def walk(command: click.Command, name: str = "") -> Iterator[tuple[str, click.Command]]:
    yield name, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in [*command.list_commands(context), *([] if name else ALIASES)]:
            yield from walk(command.get_command(context, child), f"{name} {child}".strip())


COMMANDS = dict(walk(murmura))


def unknown_flags(text: str, name: str) -> list[str]:
    known = {flag for param in COMMANDS[name].params for flag in param.opts + param.secondary_opts}
    return [
        f"{name or 'murmura'} has no {flag}"
        for flag in FLAG.findall(text)
        if flag not in {"--help", *known}
    ]
