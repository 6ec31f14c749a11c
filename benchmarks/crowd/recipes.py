"""The recipe that `murmura new` writes, against `pretraining` and a swept single machine.

The text is torch's function reference, on which neither the recipes nor the forecast were fitted.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

from benchmarks.crowd.replicas import final_loss, setup_of
from benchmarks.scaling.baseline import BY_SAMPLES, Baseline
from benchmarks.scaling.runs import single
from benchmarks.scaling.swarm import VirtualSwarm
from benchmarks.scaling.trials import Trials
from murmura.protocols.collective.recipe import best_setup
from murmura.protocols.collective.settings import budget_of
from murmura.protocols.run import RunSpec
from testkit.virtual.runs import new_file, parsed

_TEXTS: Final = ("_torch_docs.py", "_tensor_docs.py")
_ROUNDS: Final = 64
_BATCH: Final = 8
_STEPS: Final = 4096
_RATES: Final = {4: 0.015, _BATCH: 0.022, 16: 0.033}
"""By batch size. The sweep starts from these."""
_LINK_S: Final = BY_SAMPLES.step_s(2)
"""Long enough for members to train while their mean is in transit."""


def batched(seed: int) -> dict[str, Any]:
    """Measure the gains and forecasts at 16 and 64 replicas. Time is samples per replica."""
    found: dict[str, Any] = {}
    with _swept(seed, width=32, context=16) as (run, baseline):
        for peers in (16, 64):
            seconds = BY_SAMPLES.step_s(budget_of(run).samples // peers)
            batch = best_setup(budget_of(run), (BY_SAMPLES,) * peers, 0.0).batches[0]
            setup = setup_of(run, peers=peers, batch=batch, rounds=_ROUNDS)
            losses = [final_loss(each, setup) for each in _both_recipes(run)]
            speedups = [baseline.time_to_reach(loss) / seconds for loss in losses]
            forecast = peers * setup.efficiency * budget_of(run).recipe.calibration(peers)
            found |= _figures(str(peers), losses, speedups, forecast)
    worst = max(found["forecast_error_16"], found["forecast_error_64"])
    return found | {"forecast_error": worst, "single_machine_rates": baseline.rates}


def planned(seed: int) -> dict[str, Any]:
    """Measure a wider model on 64 peers with the product's planner, overlap and codec."""
    costs = (BY_SAMPLES,) * 64
    with _swept(seed, width=64, context=32) as (run, baseline):
        outcomes = [
            VirtualSwarm(each, costs, link_s=_LINK_S).train() for each in _both_recipes(run)
        ]
        speedups = [baseline.time_to_reach(each.loss) / each.time for each in outcomes]
    rate = best_setup(budget_of(run), costs, _LINK_S).useful_samples_per_s
    rate *= budget_of(run).recipe.calibration(len(costs))
    losses = [each.loss for each in outcomes]
    return _figures("64_peers", losses, speedups, rate * BY_SAMPLES.sample_s) | {
        "rounds_64_peers": [each.rounds for each in outcomes]
    }


@contextmanager
def _swept(seed: int, *, width: int, context: int) -> Iterator[tuple[RunSpec, Baseline]]:
    """Yield a run with one machine's best rate, so that no recipe gains by correcting a poor one."""
    keys = {"layers": 1, "width": width, "evaluation_samples": 16384 // context}
    tokens = _STEPS * _BATCH * context
    with tempfile.TemporaryDirectory() as folder, closing(Trials(Path(folder), 1)) as trials:
        text = Path(folder, "reference.txt")
        text.write_bytes(b"".join((files("torch") / name).read_bytes() for name in _TEXTS))
        run = parsed(new_file(text, keys, batch=_BATCH, context=context, tokens=tokens))
        run = replace(run, seed=seed, training=replace(run.training, steps=_STEPS, tokens=0))
        baseline = Baseline(trials, run, _RATES)
        baseline.sweep()
        yield single(run, batch=_BATCH, lr=baseline.rates[_BATCH], length=1.0), baseline


def _both_recipes(run: RunSpec) -> tuple[RunSpec, RunSpec]:
    return replace(run, table=replace(run.table, recipe="pretraining")), run


def _figures(
    name: str, losses: list[float], speedups: list[float], forecast: float
) -> dict[str, Any]:
    earlier, speedup = speedups
    return {
        f"gain_{name}": round(speedup / earlier, 3),
        f"speedups_{name}": [round(each, 2) for each in speedups],
        f"losses_{name}": [round(each, 4) for each in losses],
        f"forecast_{name}": round(forecast, 2),
        f"forecast_error_{name}": round(abs(forecast / speedup - 1), 3),
    }
