"""`murmura team`."""

from __future__ import annotations

from pathlib import Path

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json, print_note
from murmura.node.machine.host.identity import Identity
from murmura.node.stored.amendments.keys import find_key
from murmura.node.stored.team.queueing import Queue
from murmura.protocols.shown import shown

_FILE = click.Path(dir_okay=False, path_type=Path)
_key_option = click.option("--key", type=_FILE, help="Sign with this backup of the owner key.")


@click.group()
def command() -> None:
    """Queue later runs for the members of this node's run.

    Members that have joined with `murmura run --follow` take part in them without a new invite.
    New data reaches only those that have taken part before. See `murmura help teams`.
    """


@command.command()
@click.argument("file", type=_FILE)
@click.option("--now", is_flag=True, help="Start it at once, and leave the present run unfinished.")
@click.option("--share-text", is_flag=True, help="Serve its text even if the team is public.")
@_key_option
@json_option
@node_options
def add(
    *, file: Path, now: bool, share_text: bool, key: Path | None, as_json: bool, node: ChosenNode
) -> None:
    """Queue a run file from `murmura new`. Only the run's owner can."""
    queue = Queue(node.paths())
    queue.add(file, _owner_key(queue, node, key), share_text=share_text, now=now)
    print_note("Keep this node running: it starts each queued run, and serves its files.")
    _show(queue, as_json=as_json)


@command.command()
@click.argument("name")
@_key_option
@json_option
@node_options
def remove(*, name: str, key: Path | None, as_json: bool, node: ChosenNode) -> None:
    """Remove a run that has not started from the queue."""
    queue = Queue(node.paths())
    queue.remove(name, _owner_key(queue, node, key))
    _show(queue, as_json=as_json)


@command.command(name="list")
@json_option
@node_options
def list_runs(*, as_json: bool, node: ChosenNode) -> None:
    """Show this node's run, and the runs that are queued here."""
    _show(Queue(node.paths()), as_json=as_json)


def _owner_key(queue: Queue, node: ChosenNode, file: Path | None) -> Identity:
    nodes = (node, ChosenNode(config_file=node.config_file))
    folders = (each.paths().state_dir for each in nodes)
    return find_key(
        queue.owner(),
        folders,
        file,
        action="change its queue",
        command="murmura team add RUN --key FILE",
    )


def _show(queue: Queue, *, as_json: bool) -> None:
    rows = [("present", queue.present.run_id, queue.present.name)]
    rows += [("queued", entry.permit.run, entry.name) for entry in queue.entries]
    if as_json:
        runs = [{"state": state, "run_id": str(run), "name": name} for state, run, name in rows]
        print_json({"schema_version": 1, "runs": runs})
        return
    for state, run, name in rows:
        click.echo(f"{state:<8} {run.short}  {shown(name)}")
