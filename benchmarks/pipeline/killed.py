"""What kills cost: of six daemons, two for each stage, a random one is killed every 29 seconds and started again at once.

They share this machine's cores, so the processor time that a daemon takes until it serves, most of it imports, is not theirs to
train with. It is counted apart: the rate is that of the time which is left.
"""

from __future__ import annotations

import random
import statistics
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.demo.scenarios.pipeline.accounts import Accounts, audit
from murmura.node.machine.control.local import LocalNode
from murmura.node.machine.host.limits import usage_of
from murmura.swarm.pipeline.recovery.journal import read_journal
from murmura.swarm.runtime.system.calls import usable_cores
from testkit.processes.pipeline_nodes import USUAL, join, start, step_in

STAGES: Final = 3
REPLICAS: Final = 2
MICROBATCHES: Final = 24
EVERY_S: Final = 29.0
FOR_S: Final = 300.0
CALM_S: Final = 60.0
"""Before the first kill, and again after the last."""
_WARM_STEPS: Final = 3
_STEP_S: Final = 120.0


def measured(folder: Path, run: Path, *, seed: int = 1) -> dict[str, Any]:
    """Train in peace, then with kills, then in peace again."""
    rng = random.Random(seed)
    with ExitStack() as stack:
        nodes = start(stack, folder, run, STAGES * REPLICAS, flags=USUAL)
        nodes[0].wait_until(lambda status: step_in(status) >= _WARM_STEPS, _STEP_S)
        before = _steps_per_second(nodes[0], CALM_S)
        began_step, began_s = _step_ended(nodes[0])
        starting_s: list[float] = []
        while time.monotonic() < began_s + FOR_S:
            again_s = time.monotonic() + EVERY_S
            victim = nodes.pop(rng.randrange(len(nodes)))
            victim.kill()
            back = stack.enter_context(join(nodes[0], victim.paths.state_dir, run))
            back.wait_ready()
            back.wait_until(lambda status: status["life"]["state"] == "serving")
            starting_s.append(usage_of(back.process.pid).cpu_seconds)
            nodes.append(back)
            time.sleep(max(0.0, again_s - time.monotonic()))
        ended_step, ended_s = _step_ended(nodes[0])
        after = _steps_per_second(nodes[0], CALM_S)
    took_s = ended_s - began_s
    left = 1 - sum(starting_s) / (took_s * usable_cores())
    kept = (ended_step - began_step) / took_s / statistics.mean([before, after])
    accounts = _accounts(folder)
    return {
        "throughput_kept": round(kept / left, 3),
        "throughput_kept_with_starts": round(kept, 3),
        "kills": len(starting_s),
        "core_seconds_of_a_start": round(statistics.median(starting_s), 1),
        "steps_per_second_in_peace": [round(before, 3), round(after, 3)],
        "steps_with_kills": ended_step - began_step,
        "microbatches_lost": accounts.missing,
        "microbatches_repeated": accounts.repeated,
        "problems": list(accounts.problems),
    }


def _steps_per_second(node: LocalNode, seconds: float) -> float:
    """Measure whole steps."""
    began_step, began_s = _step_ended(node)
    time.sleep(seconds)
    ended_step, ended_s = _step_ended(node)
    return (ended_step - began_step) / (ended_s - began_s)


def _step_ended(node: LocalNode) -> tuple[int, float]:
    """Wait for the end of the step in progress, and return its number and when that was."""
    step = step_in(node.ask("status")) + 1
    status = node.wait_until(lambda status: step_in(status) >= step, _STEP_S)
    return step_in(status), time.monotonic()


def _accounts(folder: Path) -> Accounts:
    """Compare what all steps have counted with what they should have, by what the members have decided."""
    journals = [list(read_journal(path)) for path in folder.glob("*/runs/*/records.msgpack")]
    last = max(record.step for journal in journals for record in journal)
    expected = {step: range(MICROBATCHES) for step in range(1, last + 1)}
    return audit(journals, stages=STAGES, expected=expected)
