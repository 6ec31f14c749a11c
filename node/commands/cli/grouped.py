"""A click command whose help lists its options under several headings."""

from __future__ import annotations

from typing import Any

import click


class GroupedOption(click.Option):
    """An option that `GroupedCommand` lists under `heading`, with the plain options that follow."""

    def __init__(self, *args: Any, heading: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.heading = heading


class GroupedCommand(click.Command):
    """Lists options by heading, in order of first appearance."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        sections: dict[str, list[tuple[str, str]]] = {}
        heading = "Options"
        help_option = self.get_help_option(ctx)
        for param in self.get_params(ctx):
            if isinstance(param, click.Option) and (row := param.get_help_record(ctx)):
                if isinstance(param, GroupedOption):
                    heading = param.heading
                elif param is help_option:
                    heading = "Other options"
                sections.setdefault(heading, []).append(row)
        for heading, rows in sections.items():
            with formatter.section(heading):
                formatter.write_dl(rows)
