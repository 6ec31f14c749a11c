"""`python -m benchmarks.byzantine --split`: a faulty host in a pipeline, and in a mixture."""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch

from benchmarks.affinity import simulation_pool
from benchmarks.bounds import outside
from murmura.node.machine.host.limits import processor
from murmura.swarm.runtime.system.calls import usable_cores

AT_LEAST: Final = {"pipeline_honest_audits": 200, "moe_honest_audits": 200}
AT_MOST: Final = {
    "faults_unnamed": 0,
    "honest_blamed": 0,
    "pipeline_loss_ratio": 1.03,
    "moe_loss_ratio": 1.05,
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("split models")
    group.add_argument("--split", action="store_true", help="try faulty stage and expert hosts")
    group.add_argument("--split-seed", type=int, default=100)
    group.add_argument("--logs", type=Path, help="a new directory for logs and exports")


def main(options: argparse.Namespace) -> int:
    """Print the figures, and return 1 if one misses its bound."""
    started_s = time.monotonic()
    with tempfile.TemporaryDirectory() as temporary:
        pipeline, moe = _measure(options.split_seed, (options.logs or Path(temporary)).absolute())
    result = {key: pipeline[key] + moe[key] for key in ("faults_unnamed", "honest_blamed")}
    for mode, found in (("pipeline", pipeline), ("moe", moe)):
        result[f"{mode}_loss_ratio"] = found.pop(f"{mode}_loss_ratio")
        result[f"{mode}_honest_audits"] = found.pop("honest_audits")
    broken = outside(result, AT_LEAST, AT_MOST)
    result |= {"ok": not broken, "simulated": "time, machines and links", **processor()}
    seconds = round(time.monotonic() - started_s)
    print(json.dumps(result | {"seconds": seconds, "pipeline": pipeline, "moe": moe}))
    for line in broken:
        print(line, file=sys.stderr)
    return 1 if broken else 0


def _measure(seed: int, work: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    from benchmarks.byzantine import split_moe, split_pipeline  # they need `transformers`

    torch.set_num_threads(1)  # the simulations are forked
    for mode in ("pipeline", "moe"):
        (work / mode).mkdir(parents=True)
    with simulation_pool(usable_cores()) as pool:
        moe = pool.submit(split_moe.measure, seed, work / "moe")
        inputs = split_pipeline.prepare(seed, work / "pipeline")
        play = partial(split_pipeline.play_case, inputs=inputs, seed=seed)
        cases = []
        for case in pool.map(play, split_pipeline.plan()):
            print(case, file=sys.stderr)
            cases.append(case)
        return split_pipeline.figures(cases, inputs.test_loss(inputs.base)), moe.result()
