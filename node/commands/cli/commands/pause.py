"""`murmura pause`."""

from __future__ import annotations

import re
import time
from datetime import datetime
from typing import Final

import click

from murmura.node import exit_codes
from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.commands.drain import waits_for
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.node.errors import ControlError, NodeError, NotRunningError
from murmura.node.machine.host.hints import complete_hints
from murmura.node.machine.host.restart_mark import is_restarting
from murmura.protocols.shown import shown
from murmura.protocols.status.node import NodeStatus

_SPAN: Final = re.compile(r"(?:(\d+(?:\.\d+)?)([smhd]))")
_UNITS_S: Final = {"s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}
_NUMBER: Final = re.compile(r"\d+")
_POLL_S: Final = 0.2
WAIT_S: Final = 120.0
"""The node takes at most a minute, or its `drain_s`, to hand over, and then restarts."""
_GONE_S: Final = 10.0
"""A node with a full disk cannot mark its restart."""


def seconds_of(text: str) -> float:
    """Read `90s`, `30m`, `2h`, `1h30m`, `1d`. Raises ValueError."""
    spans = _SPAN.findall(text)
    if not spans or "".join(number + unit for number, unit in spans) != text:
        raise ValueError(f"must be a time like 90s, 30m, 2h or 1h30m, not {text[:40]!r}")
    seconds = sum(float(number) * _UNITS_S[unit] for number, unit in spans)
    if seconds <= 0:
        raise ValueError("must be greater than zero")
    return seconds


@click.command()
@click.option(
    "--for",
    "span",
    metavar="DURATION",
    help="Resume automatically after this long, e.g. 90s, 30m, 2h or 1d.",
)
@click.option("--no-wait", is_flag=True, help="Return without waiting for the node to pause.")
@json_option
@node_options
def command(*, span: str | None, no_wait: bool, as_json: bool, node: ChosenNode) -> int:
    """Pause the node until `murmura resume`, freeing its memory and compute device.

    The node writes a checkpoint and hands over its state first, including any part of the model that no other node
    holds. It keeps its identity and stays paused across restarts.
    """
    try:
        params = {} if span is None else {"for_s": seconds_of(span)}
    except ValueError as error:
        raise click.UsageError(f"--for: {error}") from error
    began_s = time.monotonic()
    with node.connect() as client:
        answer = client.call("pause", **params)
    if not no_wait:
        _wait_until_paused(node)
    seconds = round(time.monotonic() - began_s, 2)
    if as_json:
        report = {"schema_version": 1, "waited": not no_wait, "seconds": seconds}
        print_json({**report, "until": answer["until"]})
    else:
        until = f", until {_end(answer['until'])}"
        click.echo(f"pausing{until}" if no_wait else f"paused after {seconds} s{until}")
    return exit_codes.OK


def _end(until: str | None) -> str:
    """Describe the end of the pause, in local time."""
    if until is None:
        return complete_hints("`murmura resume`")
    return f"{datetime.fromisoformat(until).astimezone():%Y-%m-%d %H:%M %Z}"


def _wait_until_paused(node: ChosenNode) -> None:
    """Poll until the node reports being paused. It is briefly unreachable while it restarts."""
    began_s = seen_s = time.monotonic()
    said = {""}
    while time.monotonic() - began_s < WAIT_S:
        try:
            with node.connect() as client:
                status = client.status()
        except (ControlError, NotRunningError) as error:
            if isinstance(error, ControlError) or is_restarting(node.paths(), WAIT_S):
                seen_s = time.monotonic()
            elif time.monotonic() >= seen_s + _GONE_S:
                raise NotRunningError("the node has exited", "its log has the reason") from error
            time.sleep(_POLL_S)
            continue
        seen_s = time.monotonic()
        if status["life"]["state"] == "paused":
            return
        if delay := status["life"].get("delay"):
            raise NodeError(shown(delay), "free some disk space, and the pause completes by itself")
        if status["life"]["state"] in ("draining", "serving") and not _is_pause_due(status):
            raise NodeError(
                "the pause ended while the node was still handing over its work",
                "it continues by itself; pause it for longer",
            )
        waiting = waits_for(status)
        if (phrase := _NUMBER.sub("", waiting)) not in said:  # ignore countdown changes
            said.add(phrase)
            click.echo(shown(waiting), err=True)
        time.sleep(_POLL_S)
    raise NodeError(f"the node has not paused after {WAIT_S:g} s", "check its log")


def _is_pause_due(status: NodeStatus) -> bool:
    return bool(status["services"].get("pausing", {}).get("paused", True))
