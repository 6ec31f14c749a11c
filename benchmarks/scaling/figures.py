"""The benchmark's figures. docs/results.md describes the method."""

from __future__ import annotations

import functools
import statistics
from pathlib import Path
from typing import Any, Final

from benchmarks.scaling.baseline import BY_SAMPLES, Baseline, in_threads, length_to_reach
from benchmarks.scaling.daemons import time_daemons
from benchmarks.scaling.runs import LARGER, SMALL, earlier_defaults, lora_file
from benchmarks.scaling.swarm import Outcome
from benchmarks.scaling.trials import Trials
from murmura.protocols.collective.recipe import Cost
from murmura.swarm.collective.timing import link_seconds
from testkit.virtual.runs import edited, new_file, parsed

_UPLOAD_BYTES_S: Final = 20e6 / 8
_LATENCY_S: Final = 0.05
_CURVE_POINTS: Final = 10
_LARGER_TOKENS: Final = 6_600_000
"""The shortest run for which `murmura new` chooses the larger model."""
_RATES: Final = {
    "small": {4: 0.015, 8: 0.022, 16: 0.033},
    "larger": {8: 0.016},
    "lora": {2: 0.002, 4: 0.002},
}
"""By batch size. A sweep starts from these; docs/results.md says which are the result of one."""


class Figures:
    """Each part is a method that returns its keys of the report."""

    def __init__(self, data: Path, trials: Trials, *, tokens: int, sweep: bool) -> None:
        self._data = data
        self._trials = trials
        self._tokens = tokens
        self._sweep = sweep
        self._file = new_file(data, SMALL, tokens=tokens)
        self._run = parsed(self._file)

    @functools.cached_property
    def _small(self) -> Baseline:
        return self._baseline("small", self._file)

    def _baseline(self, name: str, run_file: str) -> Baseline:
        baseline = Baseline(self._trials, parsed(run_file), _RATES[name])
        if self._sweep:
            baseline.sweep()
        return baseline

    def equal_peers(self, count: int) -> Outcome:
        return self._trials.train(self._run, (BY_SAMPLES,) * count, points=_CURVE_POINTS)

    def peers(self) -> dict[str, Any]:
        four, eight = in_threads(self.equal_peers, (4, 8))
        return _speedup("4", self._small, four) | _speedup("8", self._small, eight)

    def slow_peer(self) -> dict[str, Any]:
        outcome = self._trials.train(self._run, (BY_SAMPLES, Cost(4 * BY_SAMPLES.sample_s)))
        return _speedup("with_slow_peer", self._small, outcome)

    def recipe(self) -> dict[str, Any]:
        """Compare the defaults themselves, so neither side is swept."""
        new, old = self._run, earlier_defaults(self._run)
        loss = self._trials.train(old, (BY_SAMPLES,)).loss
        loss_at = functools.partial(self._small.loss, new.training.batch, new.optimizer.lr)
        speedup = 1 / length_to_reach(loss, loss_at)
        return {
            "recipe_speedup": round(speedup, 2),
            "recipe_speedup_with_costs": round(speedup * self._trials.time_ratio(old, new), 2),
            "single_machine_rates": self._small.rates,
        }

    def costs(self) -> dict[str, Any]:
        return self._with_costs("4_small_with_costs", self._small)

    def larger(self) -> dict[str, Any]:
        baseline = self._baseline("larger", new_file(self._data, LARGER, tokens=_LARGER_TOKENS))
        return self._with_costs("4_with_costs", baseline) | {"larger_rates": baseline.rates}

    def _with_costs(self, name: str, baseline: Baseline) -> dict[str, Any]:
        run = baseline.run
        cost = self._trials.cost(baseline.run)
        link_s = link_seconds(run, 4, _UPLOAD_BYTES_S, _LATENCY_S)
        return _speedup(name, baseline, self._trials.train(run, (cost,) * 4, link_s), cost)

    def lora(self) -> dict[str, Any]:
        file = lora_file(self._data)
        baseline = self._baseline("lora", file)
        outcome = self._trials.train(baseline.run, (BY_SAMPLES,) * 4)
        return _speedup("4_lora", baseline, outcome) | {"lora_rates": baseline.rates}

    def daemons(self) -> dict[str, Any]:
        """Time a pair, and lone daemons at each batch size on the same two cores."""
        file = edited(self._file, evaluate_every=10**9)
        pair = time_daemons([file + "peers_to_start = 2\n"] * 2, together=True)
        step_s = {}
        for batch in self._small.rates:
            alone = time_daemons(
                [edited(file, batch=batch, tokens=self._tokens // 3)] * 2, together=False
            )
            step_s[batch] = statistics.fmean(one.seconds / one.status["steps"] for one in alone)
        seconds = max(peer.seconds for peer in pair)
        status = pair[0].status
        alone_s = self._small.time_to_reach(status["held_out_loss"], step_s.__getitem__)
        return {
            "speedup_2_daemons": round(alone_s / seconds, 2),
            "loss_2_daemons": round(status["held_out_loss"], 4),
            "seconds_2_daemons": round(seconds, 1),
            "rounds_2_daemons": status["rounds"],
            "step_seconds_1_daemon": {batch: round(s, 4) for batch, s in step_s.items()},
        }


def _speedup(
    name: str, baseline: Baseline, swarm: Outcome, cost: Cost = BY_SAMPLES
) -> dict[str, Any]:
    alone = baseline.time_to_reach(swarm.loss, cost.step_s)
    return {f"speedup_{name}": round(alone / swarm.time, 2), f"loss_{name}": round(swarm.loss, 4)}
