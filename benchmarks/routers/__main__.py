"""Train a byte-level mixture of experts with each router. Takes about 7 CPU minutes.

Every router tries the same learning rates on a tuning seed, then trains with its best one on three
other seeds. All other settings are the defaults. There is one trainer, and no latency or failure.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any, Final

import torch

from benchmarks.routers.trial import Outcome, train
from benchmarks.scaling.runs import SHAKESPEARE
from murmura.node.machine.host.limits import processor
from murmura.protocols.run import RunSpec, run_from_plain
from murmura.swarm.inputs.data.legacy.text import read_text

ROUTERS: Final[Mapping[str, Mapping[str, str]]] = {
    "top-k": {},
    "top-k, cosine": {"scores": "cosine"},
    "x-moe": {"router": "x-moe"},
    "compete": {"router": "compete"},
}
BASELINE: Final = "top-k"
RATES: Final = (0.005, 0.01, 0.02)
TUNING_SEED: Final = 0
SEEDS: Final = (1, 2, 3)
_MODEL: Final = {"layers": 2, "width": 64, "heads": 2, "context": 64}
_MOE: Final = {"grid": [4, 4], "k": 2, "hidden": 64}
_BATCH: Final = 16


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.routers", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--data", type=Path, default=SHAKESPEARE, help="a text of at least 1 MB")
    parser.add_argument("--steps", type=int, default=300, help="length of each training run")
    options = parser.parse_args()
    if not options.data.exists():
        parser.error("pass a text of at least 1 MB with --data")
    torch.set_num_threads(1)

    def outcome(name: str, lr: float, seed: int) -> Outcome:
        found = train(run_of(options.data, ROUTERS[name], lr=lr, steps=options.steps), seed)
        print(f"{name} lr={lr} seed={seed}: {found}", file=sys.stderr)
        return found

    report = {
        "routers": compare(outcome),
        "sizes": _MODEL | _MOE | {"batch": _BATCH, "steps": options.steps},
        "seeds": SEEDS,
        "cpu_seconds": round(time.process_time()),
    }
    print(json.dumps(report | processor(), indent=None if options.json else 2))
    return 0


def run_of(data: Path, router: Mapping[str, str], *, lr: float, steps: int) -> RunSpec:
    text = str(data.absolute())
    return run_from_plain(
        {
            "name": "routers",
            "mode": "moe",
            "data": {"pattern": text, "sha256": read_text(text, bytes_max=1 << 30).sha256},
            "model": _MODEL,
            "optimizer": {"lr": lr, "lr_min": lr / 10, "warmup_steps": steps // 10},
            "training": {"batch": _BATCH, "steps": steps, "evaluation_samples": 512},
            "moe": {**_MOE, **router},
        }
    )


def compare(outcome: Callable[[str, float, int], Outcome]) -> dict[str, dict[str, Any]]:
    """Tune and measure each router. `loss_difference` is from the baseline, paired by seed."""
    rows: dict[str, dict[str, Any]] = {}
    losses: dict[str, list[float]] = {}
    for name in ROUTERS:
        tuning = {lr: outcome(name, lr, TUNING_SEED).loss for lr in RATES}
        best = min(tuning, key=tuning.__getitem__)
        runs = [asdict(outcome(name, best, seed)) for seed in SEEDS]
        losses[name] = [run["loss"] for run in runs]
        differences = [a - b for a, b in zip(losses[name], losses[BASELINE], strict=True)]
        rows[name] = {
            "lr": best,
            "tuning": {str(lr): round(loss, 4) for lr, loss in tuning.items()},
            "losses": [round(loss, 4) for loss in losses[name]],
            "loss_difference": _estimate(differences),
            **{key.name: _estimate([run[key.name] for run in runs]) for key in fields(Outcome)},
        }
    return rows


def _estimate(values: Sequence[float]) -> dict[str, float]:
    error = statistics.stdev(values) / math.sqrt(len(values))
    return {"mean": round(statistics.fmean(values), 4), "standard_error": round(error, 4)}


if __name__ == "__main__":
    sys.exit(main())
