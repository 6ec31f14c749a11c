"""`murmura drain`."""

from __future__ import annotations

import re
import time
from typing import Any

import click

from murmura.node import exit_codes
from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.node.errors import ControlError, LostError, NodeError, NotRunningError
from murmura.node.machine.control.client import ControlClient
from murmura.node.machine.host.hints import complete_hints
from murmura.node.modes import MODES, info_of
from murmura.node.stored.status_view.members import members_of
from murmura.node.stored.status_view.sections import section_of
from murmura.protocols.shown import shown
from murmura.protocols.status.node import NodeStatus

DEADLINE_S_MAX = 3600.0
"""The longest deadline that the daemon accepts."""
_NUMBER = re.compile(r"\d+")
_SAVING = "draining: writing the last checkpoint"
_POLL_S = 0.2
_MARGIN_S = 10.0
"""Time that a daemon may need beyond its deadline to save and to stop its children."""


@click.command()
@click.option(
    "--deadline",
    metavar="SECONDS",
    type=click.FloatRange(0, DEADLINE_S_MAX),
    help="Abandon unfinished work after this long.",
)
@click.option("--no-wait", is_flag=True, help="Return without waiting for the node to stop.")
@json_option
@node_options
def command(*, deadline: float | None, no_wait: bool, as_json: bool, node: ChosenNode) -> int:
    """Stop the node gracefully: finish in-flight work, hand over its state and exit.

    `murmura stop` and `murmura drain` are the same command. To leave a run for good, use
    `murmura leave`.
    """
    began_s = time.monotonic()
    params = {} if deadline is None else {"deadline_s": deadline}
    lost: dict[str, str] = {}
    with node.connect() as client, node.connect() as end:
        end.ask("ended")
        answer = client.call("drain", **params)
        if warning := answer.get("warning"):
            click.echo(f"warning: {complete_hints(warning)}", err=True)
        if not no_wait:
            lost = wait_for_exit(client, end, answer["deadline_seconds"])
    seconds = round(time.monotonic() - began_s, 2)
    report: dict[str, Any] = {"schema_version": 1, "waited": not no_wait, "seconds": seconds}
    if lost:
        report["lost"] = lost
    if as_json:
        print_json(report)
    elif no_wait:
        click.echo("draining")
    else:
        click.echo(f"stopped after {seconds} s")
    if lost:
        raise LostError(lost)
    return exit_codes.OK


def wait_for_exit(client: ControlClient, end: ControlClient, drain_s: float) -> dict[str, str]:
    """Return what the node could not write, and why. `end` has asked for `ended`."""
    _wait_until_gone(client, drain_s)
    try:
        lost: dict[str, str] = end.answer(_POLL_S)["lost"]
    except NodeError:  # killed before responding
        return {}
    return lost


def _wait_until_gone(client: ControlClient, drain_s: float) -> None:
    """Report what the daemon is waiting for until it closes this connection on exit."""
    timeout_s = drain_s + _MARGIN_S
    began_s = time.monotonic()
    said = {""}
    while (elapsed_s := time.monotonic() - began_s) < timeout_s:
        try:
            report = client.status()
            waiting = waits_for(report)
            if report["life"].get("saving"):
                timeout_s = max(timeout_s, round(elapsed_s) + _MARGIN_S)
        except ControlError:
            waiting = ""
        except NotRunningError:
            return
        if (phrase := _NUMBER.sub("", waiting)) not in said:  # ignore countdown changes
            said.add(phrase)
            # Progress goes to stderr, since it is not the command's result.
            limit = (
                "" if waiting == _SAVING else f" (at most {max(0.0, drain_s - elapsed_s):.0f} s)"
            )
            click.echo(f"{shown(waiting)}{limit}", err=True)
        time.sleep(_POLL_S)
    raise NodeError(
        f"the node is still running after {timeout_s:g} s",
        "check its log; a second SIGTERM stops it immediately",
    )


def waits_for(report: NodeStatus) -> str:
    """Describe what a draining node is waiting for; empty if it is only tearing down."""
    if report["life"]["state"] != "draining":
        return ""
    if report["life"].get("saving"):
        return _SAVING
    reason = mode_waits_for(report)
    return f"draining: {reason}" if reason else ""


def mode_waits_for(report: NodeStatus) -> str:
    mode = report["run"]["mode"] or ""
    reason = info_of(mode).waits_for(section_of(report)) if mode in MODES else ""
    return reason and members_of(report).named(reason)
