"""`murmura experts`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.heat import heat_lines
from murmura.node.commands.cli.options import (
    json_option,
    node_options,
    print_json,
    print_note,
    run_option,
)
from murmura.node.commands.results.opening import open_result, result_errors
from murmura.node.errors import NodeError
from murmura.node.stored.status_view.members import members_of, name_of
from murmura.protocols.shown import counted, shown
from murmura.protocols.status.moe import ExpertRow, MoeSection
from murmura.swarm.results.export.result import HasExperts

_COLUMNS: Final = ("expert", "host", "epoch", "rows", "steps", "staleness", "age")
_SILENCE_S: Final = 60.0


@click.command()
@json_option
@run_option
@node_options
@click.option(
    "--heat", is_flag=True, help="Show a heat map of the rows this node sent to each expert."
)
@click.option(
    "--score", is_flag=True, help="Measure each routed expert on this node's validation data."
)
@click.option(
    "--withdraw/--publish",
    default=None,
    help="Withdraw this node's routed expert from all members, or publish it again.",
)
def command(
    *, as_json: bool, node: ChosenNode, heat: bool, score: bool, withdraw: bool | None
) -> None:
    """List the run's experts.

    Routed experts (`murmura help experts`) are listed with their authors.

    The experts of a moe run are listed with their hosts and load. "rows" counts the inputs that
    this node sent to each expert. Steps, staleness and age are shown only for experts hosted on
    this node.
    """
    if sum((heat, score, withdraw is not None)) > 1:
        raise click.UsageError("pass only one of --heat, --score, --withdraw and --publish")
    if withdraw is not None:
        _set_published(node, published=not withdraw, as_json=as_json)
    elif not heat and isinstance(result := open_result(node.settings(), print_note), HasExperts):
        _list_routed(result, score=score, as_json=as_json)
    elif score:
        raise NodeError("this node's run has no routed experts", "see `murmura help experts`")
    else:
        _list_hosted(node, heat=heat, as_json=as_json)


def _set_published(node: ChosenNode, *, published: bool, as_json: bool) -> None:
    with node.connect() as client:
        answer = client.call_patiently("publish", silence_s=_SILENCE_S, published=published)
    if as_json:
        print_json(answer)
        return
    click.echo(
        f"{'Published' if published else 'Withdrawn'}, and confirmed by"
        f" {counted(answer['copies'], 'member')}. Any others learn of it when they next connect."
    )


def _list_routed(result: HasExperts, *, score: bool, as_json: bool) -> None:
    with result_errors(f"cannot {'score' if score else 'read'} the experts"):
        rows = result.listing(scored=score)
    if as_json:
        print_json({"schema_version": 1, "experts": [{"name": n, **r} for n, r in rows.items()]})
    elif not rows:
        click.echo("There are no experts yet.")
    else:
        keys = ("loss", "routed", "author") if score else ("steps", "author")
        cells = [[name, *(_cell(row.get(key)) for key in keys)] for name, row in rows.items()]
        click.echo("\n".join(_aligned(("expert", *keys), cells)))
        if score:
            click.echo("An expert helps you if its loss is below that of base.")
            click.echo('"routed" is the share of your rows that the router sends to it.')


def _list_hosted(node: ChosenNode, *, heat: bool, as_json: bool) -> None:
    with node.connect() as client:
        status = client.status()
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
        listing: MoeSection = {
            "grid": section["grid"],
            "layers": section["layers"],
            "table": section["table"],
            "members": section["members"],
        }
        print_json(listing)
        return
    names = members_of(status).names
    for line in heat_lines(section) if heat else table_lines(section["table"], names):
        click.echo(line)


def table_lines(rows: Sequence[ExpertRow], names: Mapping[str, str] | None = None) -> Sequence[str]:
    """Return one line for each expert."""
    return _aligned(_COLUMNS, [_cells(row, names or {}) for row in rows])


def _aligned(columns: Sequence[str], cells: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(len(name), *(len(line[i]) for line in cells)) for i, name in enumerate(columns)]
    return [
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in [columns, *cells]
    ]


def _cells(row: ExpertRow, names: Mapping[str, str]) -> tuple[str, ...]:
    answering = [*row["hosts"], *row.get("replicas", ())]
    host = "nobody" if not answering else ("here" if row["here"] else name_of(answering[0], names))
    more = f" +{len(answering) - 1}" if len(answering) > 1 else ""
    age = row["age_seconds"]
    values = (
        row["expert"],
        host + more,
        row["epoch"],
        row["rows"],
        row["steps"],
        row["staleness"],
        None if age is None else f"{age:.0f} s",
    )
    return tuple(map(_cell, values))


def _cell(value: object) -> str:
    return "-" if value is None else shown(str(value))
