"""A relay's CPU time per 100 MB, and the latency that it adds to a 100-byte message on a link without delay."""

from __future__ import annotations

import statistics
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from benchmarks.reach.nodes import HELPS, nodes_at_home
from benchmarks.workers import Worker, cpu_seconds_of, family_of
from testkit.processes.homes import PORT

BYTES: Final = 100_000_000
TIMES: Final = 3
MESSAGES: Final = 2000


def measure_carried() -> dict[str, Any]:
    with (
        nodes_at_home("symmetric", "symmetric", delay_ms=0) as nodes,
        tempfile.TemporaryDirectory(prefix="mu") as folder,
        ExitStack() as stack,
    ):
        helper = nodes.start("public", *HELPS)
        status = helper.ask("status")
        address = next(a for a in status["node"]["addresses"] if "/ip4/192." in a)

        def end(name: str) -> Worker:
            (Path(folder) / name).mkdir(mode=0o700)
            inside = ("nsenter", f"--net={nodes.namespace(name)}")
            arguments = (f"{folder}/{name}", str(PORT), address, status["run"]["run_id"])
            return stack.enter_context(Worker("benchmarks.reach.end", *arguments, before=inside))

        left, right, other = end("left"), end("right"), end("other")
        through = left.ask(peer=right.hello["peer"], size=100, times=MESSAGES)
        direct = left.ask(
            peer=other.hello["peer"], size=100, times=MESSAGES, address=other.hello["address"]
        )
        before_s = _cpu_seconds(helper.process.pid)
        sent = left.ask(peer=right.hello["peer"], size=BYTES, times=TIMES)
        cpu_s = _cpu_seconds(helper.process.pid) - before_s
        assert through["relayed"]
        assert not direct["relayed"]
        return {
            "relay_cpu_seconds_per_100_mb": round(cpu_s / TIMES, 3),
            "relay_mb_s": round(1e-6 * BYTES / statistics.median(sent["seconds"]), 1),
            **{
                f"relay_adds_ms_p{part}": round(
                    _percentile(through, part) - _percentile(direct, part), 2
                )
                for part in (50, 99)
            },
        }


def _cpu_seconds(pid: int) -> float:
    return sum(map(cpu_seconds_of, family_of(pid)))


def _percentile(answer: dict[str, Any], part: int) -> float:
    """Return a percentile in milliseconds."""
    seconds: list[float] = answer["seconds"]
    return 1e3 * statistics.quantiles(seconds, n=100)[part - 1]
