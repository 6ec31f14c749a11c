"""Three homes train behind symmetric routers. Every 30 s, the busier of their two relays is killed and restarted."""

from __future__ import annotations

import time
from typing import Any, Final

from benchmarks.reach.nodes import HELPS, Nodes, nodes_at_home
from murmura.node.commands.demo.scenarios.pipeline.accounts import audit
from murmura.node.commands.demo.scenarios.pipeline.plan import MICROBATCHES, STAGES
from murmura.swarm.pipeline.recovery.journal import read_journal
from testkit.processes.homes import PUBLIC, ROUTERS

KILLS: Final = 4
KILL_EVERY_S: Final = 30.0
WARM_STEPS: Final = 5


def measure_kills() -> dict[str, Any]:
    with nodes_at_home("symmetric", "symmetric", "symmetric") as nodes:
        for name in PUBLIC:
            nodes.start(name, *HELPS)
        for home in list(ROUTERS)[:3]:
            nodes.start(home)
        step = nodes.wait_for_step(WARM_STEPS)
        standing_s = since_s = 0.0
        for _ in range(KILLS):
            victim = max(PUBLIC, key=lambda name: _relayed_bytes(nodes, name))
            nodes.living[victim].kill()
            since_s = killed_s = time.monotonic()
            nodes.start(victim)
            while time.monotonic() < killed_s + KILL_EVERY_S:
                if (now := _step_at_home(nodes)) > step:
                    step = now
                    since_s = time.monotonic()
                standing_s = max(standing_s, time.monotonic() - since_s)
                time.sleep(0.05)
        nodes.wait_for_step(step + 1)
        for node in nodes.living.values():
            node.stop()
        journals = [
            list(read_journal(path))
            for node in nodes.living.values()
            for path in node.paths.state_dir.glob("runs/*/records.msgpack")
        ]
        last = max(record.step for journal in journals for record in journal)
        accounts = audit(
            journals,
            stages=STAGES,
            expected={number: range(MICROBATCHES) for number in range(1, last + 1)},
        )
        return {
            "relays_killed": KILLS,
            "steps": last,
            "seconds_standing_max": round(standing_s, 1),
            "microbatches_missing": accounts.missing,
            "microbatches_repeated": accounts.repeated,
        }


def _relayed_bytes(nodes: Nodes, name: str) -> int:
    return int(nodes.living[name].ask("status")["network"]["relay"]["bytes"])


def _step_at_home(nodes: Nodes) -> int:
    found = nodes.living["left"].ask("status")["services"].get("pipeline", {})
    return int(found.get("step") or 0)
