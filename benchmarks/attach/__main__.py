"""Train a Llama of 1.1M parameters on two and four processes with `murmura.attach`.

The baseline is one process with the same steps and the peers' combined batch, at the best of
several learning rates. Step time is also measured with and without `attach`. Prints JSON on stdout,
and exits with 1 on a regression.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from benchmarks.bounds import Record, judge_all, print_report
from murmura.swarm.runtime.system.calls import usable_cores

RATES: Final = (2e-3, 4e-3, 8e-3)
STEPS: Final = 240
AT_MOST: Final = {
    "loss_ratio_to_one_process.2": 1.06,
    "loss_ratio_to_one_process.4": 1.10,
    "attached_overhead": 1.02,
}
"""After the dot is the number of processes."""
RECORDS: Final = {"loss_ratio_to_one_process.2": Record(0.977, noise=0.05)}
_WORKER: Final = "import json, sys; from benchmarks.attach import work; print(json.dumps(getattr(work, sys.argv[1])(*json.loads(sys.argv[2]))))"


def main() -> int:
    """Measure, print, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.attach", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print JSON (the default)")
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--all", action="store_true", help="also with 10 and 50 local steps")
    options = parser.parse_args()
    started_s = time.monotonic()
    result: dict[str, Any] = {"steps": options.steps, "loss_ratio_to_one_process": {}}
    for peers in (2, 4):
        one, rate = best(peers, options.steps)
        result[f"loss_of_one_process_for_{peers}"] = round(one, 4)
        for local_steps in (20, 10, 50) if options.all else (20,):
            ratio = round(friends(peers, rate, options.steps, local_steps) / one, 4)
            name = str(peers) if local_steps == 20 else f"{peers}, {local_steps} local steps"
            result["loss_ratio_to_one_process"][name] = ratio
    result["attached_overhead"] = round(float(finished(start("overhead", 60))), 4)
    ratios = result["loss_ratio_to_one_process"]
    judged = result | {f"loss_ratio_to_one_process.{name}": ratios[name] for name in ratios}
    verdict = judge_all(judged, {}, AT_MOST, RECORDS if options.steps == STEPS else {})
    result["seconds"] = round(time.monotonic() - started_s, 1)
    return print_report(result | {"bounds_broken": verdict.failures}, verdict)


def best(peers: int, steps: int) -> tuple[float, float]:
    """Return the lowest loss of one process, and its rate."""
    with ThreadPoolExecutor(usable_cores()) as pool:
        runs = pool.map(lambda rate: float(finished(start("alone", peers, rate, steps))), RATES)
        losses = list(runs)
    say(f"one process with the batches of {peers}", zip(RATES, losses, strict=True))
    return min(zip(losses, RATES, strict=True))


def friends(peers: int, rate: float, steps: int, local_steps: int) -> float:
    """Return the loss of the model that so many processes end with."""
    rest = rate, steps, local_steps
    first = start("together", "", 0, peers, *rest)
    assert first.stdout is not None
    invite = re.search(r"murmura1\w+", first.stdout.readline())
    if invite is None:
        raise SystemExit("the first process printed no invite")
    others = [start("together", invite.group(), place, peers, *rest) for place in range(1, peers)]
    losses = [float(finished(process)) for process in (first, *others)]
    say(f"{peers} processes, {local_steps} local steps", enumerate(losses))
    if len(set(losses)) > 1:
        raise SystemExit("the processes ended with several models")
    return losses[0]


def start(what: str, *arguments: Any) -> subprocess.Popen[str]:
    """Run a function of `benchmarks.attach.work` in a process of its own, on one core."""
    environ = os.environ | {"OMP_NUM_THREADS": "1", "MURMURA_NOTICES": "off"}
    command = [sys.executable, "-c", _WORKER, what, json.dumps(arguments)]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environ)


def finished(process: subprocess.Popen[str]) -> str:
    """Return the last line that a process prints."""
    out, _ = process.communicate()
    if process.returncode:
        raise SystemExit(f"a process failed: {process.args!r}")
    return out.splitlines()[-1]


def say(what: str, losses: Iterable[tuple[object, float]]) -> None:
    text = ", ".join(f"{key}: {loss:.4f}" for key, loss in losses)
    print(f"{what}: {text} nats per byte", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
