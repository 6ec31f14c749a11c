"""A pipeline run on real daemons, with a client that hosts no stage."""

from __future__ import annotations

import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final, cast

from benchmarks.real_models.nodes import write_run
from murmura.node.commands.results.stages import Stages, open_stages
from murmura.node.machine.control.local import MURMURA, LocalNode
from testkit.processes.links import Links

STAGES: Final = 3
CLIENT: Final = "client"
WAIT_S: Final = 300.0
_TEXT: Final = str(Path(sysconfig.get_path("stdlib"), "argparse.py"))


def run_file(folder: Path, model: Path, **options: Any) -> Path:
    """One step, so that the stages do not have the published weights."""
    counts = ("steps", "batch", "microbatches", "evaluate_every", "evaluation_samples")
    values = dict.fromkeys(counts, 1) | {"warmup_steps": 0, "activations": '"exact"'}
    return write_run(
        folder / "run.toml", _TEXT, model, values, stages=STAGES, context=32, **options
    )


@contextmanager
def finished_run(
    folder: Path, run: Path, stages: Sequence[int], threads: int, links: Links | None = None
) -> Iterator[tuple[LocalNode, list[LocalNode]]]:
    """Yield the client and one host for each of `stages`, once they are idle."""
    roles = {str(n): ["--stage", str(stage), "--no-train"] for n, stage in enumerate(stages)}
    with running(folder, run, roles, threads, links) as (*hosts, client):
        client.wait_until(is_done, WAIT_S)
        for host in hosts:
            host.wait_until(lambda status: _section(status).get("synced"), WAIT_S)
        yield client, hosts


@contextmanager
def running(
    folder: Path,
    run: Path,
    roles: Mapping[str, list[str]],
    threads: int,
    links: Links | None,
    command: Sequence[str] = MURMURA,
) -> Iterator[list[LocalNode]]:
    """Yield the nodes with these names and flags, and last the client."""
    nodes: list[LocalNode] = []
    with ExitStack() as stack:
        for name, flags in {**roles, CLIENT: ["--no-host"]}.items():
            flags.extend(("--run", str(run), "--threads", str(threads), "--nice", "0"))
            flags.extend(("--no-checkpoints", "--notices", "off"))
            if nodes:
                flags.extend(("--join", nodes[0].ask("invite")["invite"]))
            if links is not None:
                flags.extend(links.flags_for(name))
            nodes.append(stack.enter_context(LocalNode(folder / name, *flags, command=command)))
            if links is not None:
                links.attach(name, cast("Any", nodes[-1]))
            nodes[-1].wait_ready(WAIT_S)
        yield nodes


def stages_at(client: LocalNode) -> Stages:
    stages = open_stages(client.paths)
    assert stages is not None
    return stages


def figure(node: LocalNode, key: str) -> Any:
    return _section(node.ask("status"))[key]


def _section(status: dict[str, Any]) -> dict[str, Any]:
    return dict(status["services"].get("pipeline", {}))


def is_done(status: dict[str, Any]) -> bool:
    section = _section(status)
    return bool(section.get("finished") and (section["sample"] or {}).get("step"))
