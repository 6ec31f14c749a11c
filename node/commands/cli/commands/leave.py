"""`murmura leave`."""

from __future__ import annotations

import math
import time
from typing import Any, Final

import click

from murmura.node.commands.cli.chosen_node import ChosenNode
from murmura.node.commands.cli.commands.drain import mode_waits_for, wait_for_exit
from murmura.node.commands.cli.options import json_option, node_options, print_json
from murmura.node.errors import LostError, NodeError, NotRunningError
from murmura.node.machine.control.client import TIMEOUT_S, ControlClient
from murmura.node.machine.host.hints import complete_hints
from murmura.protocols.ids import PeerID
from murmura.protocols.shown import shown

_POLL_S: Final = 0.2
_REPORT_S: Final = 3.0


@click.command()
@click.option(
    "--force", is_flag=True, help="Leave even if something remains that only this node has."
)
@json_option
@node_options
def command(*, as_json: bool, node: ChosenNode, force: bool = False) -> None:
    """Leave the run for good: hand over whatever only this node has, and then stop.

    That is its stage or experts, its copies of others', a model that is further than theirs, and the
    run's data and base model. If it succeeds, the run no longer needs the state directory.
    Otherwise it says what remains.

    Unlike `murmura stop`, it takes as long as the upload needs. If a pipeline's members keep no
    copies, it waits for a replacement. Ctrl-C ends only this command, and `murmura stop` ends the
    handover.
    """
    began_s = time.monotonic()
    with node.connect() as request, node.connect() as watch, node.connect() as end:
        end.ask("ended")
        request.ask("leave", force=force)
        _show_progress(request, watch)
        answer = request.answer(TIMEOUT_S)
        lost = wait_for_exit(watch, end, answer.pop("deadline_seconds"))
    if warning := answer.pop("warning"):
        click.echo(f"warning: {complete_hints(warning)}", err=True)
    if lost and not answer["holders"]:
        raise LostError(lost)
    remaining = answer["remaining"]
    if answer["stage"] is not None and not answer["holders"]:
        remaining.insert(0, f"stage {answer['stage']}")
    problem = f"no member took {shown('; '.join(remaining))}"
    if remaining and force:
        click.echo(f"warning: {problem}", err=True)
    elif remaining:
        raise NodeError(
            f"the node has stopped, but {problem}",
            "keep its state directory; once others are online, use `murmura run` and leave again",
        )
    seconds = round(time.monotonic() - began_s, 2)
    if as_json:
        print_json({"schema_version": 1, **answer, "seconds": seconds})
    else:
        click.echo(f"{_outcome(answer)}stopped after {seconds} s")


def _show_progress(request: ControlClient, watch: ControlClient) -> None:
    said = ""
    said_s = -math.inf
    while not request.has_answer(_POLL_S):
        try:
            waiting = mode_waits_for(watch.status())
        except NotRunningError:
            return
        if waiting not in ("", said) and time.monotonic() >= said_s + _REPORT_S:
            click.echo(shown(waiting), err=True)
            said = waiting
            said_s = time.monotonic()


def _outcome(answer: dict[str, Any]) -> str:
    if answer["remaining"] or not answer["holders"]:
        return ""
    names = (one["name"] or PeerID.from_text(one["peer_id"]).short for one in answer["holders"])
    holders = shown(", ".join(names))
    if answer["stage"] is None:
        return f"everything that this node held is now with {holders}; "
    return f"handed over stage {answer['stage']} at step {answer['step']:,} to {holders}; "
