"""Check that a host whose experts return wrong outputs is detected. Takes three minutes.

Five daemons train a model with 32 experts, and one of them negates its experts' outputs. Exits with
1 unless that host, and no other, is detected.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

import click
from torch import Tensor

from benchmarks.workers import processor
from murmura.moe.calls.server import Expert, ExpertServer
from murmura.node.commands.cli import main as murmura
from murmura.node.commands.demo.scenarios.moe.plan import NODES, make_plan
from murmura.node.machine.control.local import LocalNode
from murmura.protocols.moe.messages import Output
from testkit.processes.pipeline_nodes import USUAL, join, start

MEASURED_S: Final = 120.0
_FALSE: Final = "false"
_FOUND: Final = "adopting the experts of a faulty host"
_START_S: Final = 180.0
_LOOK_S: Final = 1.0


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
def main(*, as_json: bool) -> None:
    """Measure, print, and exit 1 when nobody, or somebody else, is found."""
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:
        result = _measured(Path(name))
    right = result["seconds_until_found"] is not None and not result["honest_found_false"]
    print(json.dumps(result | {"ok": right, **processor()}))
    sys.exit(0 if right else 1)


def _measured(folder: Path) -> dict[str, Any]:
    run = make_plan(folder / "run.toml", data="", steps=10_000).run_file
    command = (sys.executable, "-P", "-m", "benchmarks.moe_false_host", _FALSE)
    with ExitStack() as stack:
        honest = start(stack, folder, run, NODES - 1, flags=USUAL)
        false = stack.enter_context(join(honest[0], folder / _FALSE, run, command))
        for node in (*honest[1:], false):
            node.wait_ready(_START_S)
        for node in (*honest, false):
            node.wait_until(lambda status: _section(status).get("step"), _START_S)
        had = _section(false.ask("status"))["experts_hosted"]
        began_s = time.monotonic()
        found_s = None
        while time.monotonic() < began_s + MEASURED_S:
            if found_s is None and any(_found_by(node) for node in honest):
                found_s = round(time.monotonic() - began_s, 1)
            time.sleep(_LOOK_S)
        name = false.ask("id")["peer_id"]
        sections = [_section(node.ask("status")) for node in (false, *honest)]
        said = [line for node in (false, *honest) for line in _lines(node) if _FOUND in line]
    return {
        "seconds_until_found": found_s,
        "found_by": sum(section["hosts_found_false"] > 0 for section in sections[1:]),
        "honest_found_false": sum(name not in line for line in said),
        "answers_looked_at": sum(section["answers_looked_at"] for section in sections),
        "experts_at_first": had,
        "experts_at_last": sections[0]["experts_hosted"],
        "experts_lost": sum(section["experts_lost"] for section in sections),
    }


def _section(status: dict[str, Any]) -> dict[str, Any]:
    section: dict[str, Any] = status["services"].get("moe", {})
    return section


def _found_by(node: LocalNode) -> bool:
    return bool(_section(node.ask("status")).get("hosts_found_false"))


def _lines(node: LocalNode) -> list[str]:
    return node.log.read_text("utf-8", "replace").splitlines()


def answer_falsely() -> None:
    """Have the experts of this process tell others the opposite."""
    right = ExpertServer.forward

    async def opposite(server: ExpertServer, expert: Expert, x: Tensor) -> tuple[Tensor, Output]:
        y, output = await right(server, expert, x)
        return -y, output

    setattr(ExpertServer, "forward", opposite)  # noqa: B010 - of the class, for this process alone


if __name__ == "__main__":
    if sys.argv[1:2] == [_FALSE]:
        answer_falsely()
        del sys.argv[1]
        murmura()
    main()
