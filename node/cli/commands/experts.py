"""`murmura experts`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import click

from murmura.node.cli.heat import heat_lines
from murmura.node.cli.options import ChosenNode, json_option, node_options, print_json
from murmura.node.errors import NodeError
from murmura.protocols.shown import shown

_COLUMNS: Final = ("expert", "host", "epoch", "rows", "steps", "staleness", "age")


@click.command()
@json_option
@node_options
@click.option(
    "--heat", is_flag=True, help="Show a heat map of the rows this node sent to each expert."
)
def command(
    *,
    as_json: bool,
    node: ChosenNode,
    heat: bool,
) -> None:
    """List the experts of a mixture-of-experts (moe) run, with their hosts and load.

    "rows" counts the inputs that this node sent to each expert. Steps, staleness and age are
    shown only for experts hosted on this node.
    """
    with node.connect() as client:
        status = client.call("status")
    section = status["services"].get("moe", {})
    if status["life"]["state"] == "paused":
        raise NodeError(
            "this node is paused, and hosts no experts", "resume it with `murmura resume`"
        )
    if "table" not in section:
        raise NodeError(
            "this node knows of no experts", "the run's mode is not moe, or it has not started"
        )
    if as_json:
        print_json({key: section[key] for key in ("grid", "layers", "table", "members")})
        return
    for line in heat_lines(section) if heat else table_lines(section["table"]):
        click.echo(line)


def table_lines(rows: Sequence[Mapping[str, Any]]) -> Sequence[str]:
    """Return one line for each expert."""
    cells = [_cells(row) for row in rows]
    widths = [max(len(name), *(len(line[i]) for line in cells)) for i, name in enumerate(_COLUMNS)]
    return [
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in [_COLUMNS, *cells]
    ]


def _cells(row: Mapping[str, Any]) -> tuple[str, ...]:
    answering = [*row["hosts"], *row.get("replicas", ())]
    host = "nobody" if not answering else ("here" if row["here"] else answering[0][-8:])
    more = f" +{len(answering) - 1}" if len(answering) > 1 else ""
    age = row["age_seconds"]
    values = (
        row["expert"], host + more, row["epoch"], row["rows"], row["steps"], row["staleness"],
        None if age is None else f"{age:.0f} s",
    )  # fmt: skip
    return tuple("-" if value is None else shown(str(value)) for value in values)
