"""`murmura runs`, `runs rm` and `runs prune`."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.deleting import confirm_deleting
from murmura.node.commands.cli.options import json_option, node_options, print_json, print_note
from murmura.node.errors import BusyError, file_error
from murmura.node.machine.control.client import running_status
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.catalogue import Entry, catalogue, versions_called
from murmura.node.stored.pruning import Surplus, needs_older_checkpoints, surplus_of
from murmura.node.stored.removal import check_unshared, delete_path, losses, remove, reserved
from murmura.node.stored.run.last_run import last_run_of
from murmura.node.stored.summary import summarize
from murmura.protocols.shown import shown, size_text

_yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
_dry_run_option = click.option("--dry-run", is_flag=True, help="Only say what would be deleted.")


@click.group(invoke_without_command=True)
@json_option
@node_options
def command(*, as_json: bool, node: ChosenNode) -> None:
    """List this machine's runs with their progress, result and size, or delete them.

    Commands take a run's name or the start of its ID. Without one, they use the last run, which
    is marked with *. See `murmura help runs`.
    """
    context = click.get_current_context()
    if name := context.invoked_subcommand:
        context.default_map = {name: context.params}  # options may precede the subcommand
        return
    paths = node.paths()
    status = running_status(paths)
    last = last_run_of(paths)
    rows = [summarize(entry, status) | {"last": entry.run_id == last} for entry in catalogue(paths)]
    if as_json:
        print_json({"schema_version": 1, "runs": rows})
    elif not rows:
        print_note("no runs here; `murmura run PATH` starts one")
    else:
        click.echo("\n".join(_table(rows)))


@command.command("rm", short_help="Delete all that this machine stores of a run.")
@click.argument("names", nargs=-1, required=True, metavar="RUN...")
@_yes_option
@_dry_run_option
@json_option
@node_options
def remove_command(
    *, names: tuple[str, ...], yes: bool, dry_run: bool, as_json: bool, node: ChosenNode
) -> None:
    """Permanently delete all that this machine stores of each RUN, after listing it.

    A name means all its versions, and NAME@N one of them. Your own data, models and exports stay,
    and so does whatever another run uses.
    """
    paths = node.paths()
    entries = _named(paths, names)
    sizes = {}
    with _file_errors(), ExitStack() as stack:
        for entry in entries:
            stack.enter_context(reserved(paths, entry))
            check_unshared(paths, entry)
        for entry in entries:
            row = summarize(entry)
            sizes[row["run_id"]] = row["bytes"]
            _announce(f"{entry.title}, {row['state']}", row["bytes"], list(losses(paths, entry)))
        if not dry_run:
            _confirm(yes=yes)
            for entry in entries:
                remove(paths, entry)
    _report(sizes, dry_run=dry_run, as_json=as_json)


@command.command("prune", short_help="Delete older checkpoints and caches, and keep the model.")
@click.argument("names", nargs=-1, metavar="[RUN]...")
@_yes_option
@_dry_run_option
@json_option
@node_options
def prune_command(
    *, names: tuple[str, ...], yes: bool, dry_run: bool, as_json: bool, node: ChosenNode
) -> None:
    """Delete the older checkpoints and the caches of each RUN, or of all stopped runs.

    The newest and the best model stay, so a run can still be exported, amended and resumed.
    """
    paths = node.paths()
    doomed: list[Surplus] = []
    sizes = {}
    with _file_errors(), ExitStack() as stack:
        for entry in _named(paths, names) or catalogue(paths):
            try:
                stack.enter_context(reserved(paths, entry))
            except BusyError:
                if names:
                    raise
                print_note(f"skipping {entry.title}, which is running")
                continue
            if needs_older_checkpoints(entry, summarize(entry)["state"]):
                print_note(f"{entry.title} keeps its older checkpoints: it may need them to resume")
            if found := surplus_of(paths, entry):
                size = sizes[str(entry.run_id)] = sum(item.byte_count for item in found)
                lines = [f"{item.description} ({size_text(item.byte_count)})" for item in found]
                _announce(entry.title, size, lines)
                doomed += found
        if doomed and not dry_run:
            _confirm(yes=yes)
            for path in (path for item in doomed for path in item.paths):
                delete_path(path)
    _report(sizes, dry_run=dry_run, as_json=as_json)


def _table(rows: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Versions that share a name get their number, and a line that tells them apart."""
    names = Counter(row["name"] for row in rows)
    versions = [row for row in rows if row["version"] and names[row["name"]] > 1]
    header = ("  NAME", "ID", "MODE", "STATE", "STEP", "RESULT", "SIZE")
    lines = [header, *(_cells(row, is_numbered=row in versions) for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for row, line in zip((None, *rows), lines, strict=True):
        yield "  ".join(map(str.ljust, line, widths)).rstrip()
        if row is not None and row in versions:
            yield f"    {_origin(row)}"


def _origin(row: Mapping[str, Any]) -> str:
    date = time.strftime("%Y-%m-%d %H:%M", time.localtime(row["created_unix_s"]))
    data = shown(row["data"])
    if row["data_tokens"] and row["data_sha256"]:
        data += f" ({row['data_tokens']:,} tokens, hash {row['data_sha256'][:6]})"
    return f"{date}  {data}  {shown(row['options'] or '')}".rstrip()


def _cells(row: Mapping[str, Any], *, is_numbered: bool = False) -> tuple[str, ...]:
    number = f"@{row['version']}" if is_numbered else ""
    return (
        f"{'*' if row['last'] else ' '} {shown(row['name'] or '-')}{number}",
        row["run_id"][:8],
        row["mode"] or "-",
        row["state"],
        "-" if row["steps"] is None else f"{row['step']:,} of {row['steps']:,}",
        _result(row),
        size_text(row["bytes"]),
    )


def _result(row: Mapping[str, Any]) -> str:
    """Prefer held-out rows. A run that has a validation loss is not judged by its training rows."""
    answers = row["answers"] or {}
    if score := answers.get("pairs"):
        return f"{score['won']:,} of {score['asked']:,} held-out pairs won"
    if (score := answers.get("held_out")) and score.get("kind") != "free-form":
        return f"{score['right']:,} of {score['asked']:,} held-out rows right"
    if (score := answers.get("taught")) and row["validation_loss"] is None:
        return f"{score['right']:,} of {score['asked']:,} taught rows right"
    loss = row["validation_loss"]
    return "-" if loss is None else f"validation loss {loss:.3f}"


def _named(paths: Paths, names: Sequence[str]) -> list[Entry]:
    entries = catalogue(paths)
    found = (entry for name in names for entry in versions_called(entries, name))
    return list({entry.run_id: entry for entry in found}.values())


def _announce(title: str, size: int, lines: Sequence[str]) -> None:
    click.echo(f"{title}: {size_text(size)} to delete", err=True)
    for line in lines:
        click.echo(f"  {line}", err=True)


def _confirm(*, yes: bool) -> None:
    if not yes:
        confirm_deleting("Delete this permanently?")


def _report(sizes: Mapping[str, int], *, dry_run: bool, as_json: bool) -> None:
    if as_json:
        runs = [{"run_id": run, "bytes": size} for run, size in sizes.items()]
        print_json({"schema_version": 1, "deleted": not dry_run, "runs": runs})
    elif not sizes:
        click.echo("nothing to delete")
    else:
        click.echo(f"{'would free' if dry_run else 'freed'} {size_text(sum(sizes.values()))}")


@contextmanager
def _file_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise file_error(error, f"cannot change {error.filename or 'the run'}") from error
