"""A click command whose help lists its options under several headings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import click


class GroupedOption(click.Option):
    """An option that `GroupedCommand` lists under `heading`, with the plain options that follow."""

    def __init__(self, *args: Any, heading: str, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.heading = heading


class GroupedCommand(click.Command):
    """Lists options by heading, in order of first appearance.

    Args:
      summary: the rows that --help shows instead. The command then has --help-all too.
    """

    def __init__(self, *args: Any, summary: Mapping[str, str] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.summary = dict(summary or {})
        if summary:
            self.summary["--help-all"] = "Show all options."
            self.params.append(
                GroupedOption(
                    ["--help-all"],
                    heading="Other options",
                    is_flag=True,
                    is_eager=True,
                    expose_value=False,
                    callback=_show_all,
                    help="Show all options.",
                )
            )

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        if self.summary and not ctx.meta.get(__name__):
            with formatter.section("Options"):
                formatter.write_dl(list(self.summary.items()))
            return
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


def _show_all(ctx: click.Context, _param: click.Parameter, given: bool) -> None:
    if given and not ctx.resilient_parsing:
        ctx.meta[__name__] = True
        click.echo(ctx.get_help())
        ctx.exit()
