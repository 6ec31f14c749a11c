"""Tunes each method with equal effort, and measures its time to one target loss on each link.

The target is the default's loss after half of the tokens, on an unlimited link. The learning rate
decays over a run, so the time to reach it is interpolated between two complete runs.
"""

from __future__ import annotations

import functools
import math
import statistics
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from benchmarks.methods.journal import Journal
from benchmarks.methods.trial import PLUGINS, Outcome, Tuning, train
from benchmarks.scaling.baseline import in_threads
from benchmarks.scaling.runs import single
from murmura.protocols.run import RunSpec, TextSpec

DEFAULT: Final = "diloco"
METHODS: Final = (DEFAULT, "lion", *PLUGINS)
LINKS: Final = {"unlimited": None, "medium": 400e3, "slow": 100e3}
"""Upload in bytes per second. On the slow link, the default sends one update in 36 local steps."""
_TARGET_LENGTH: Final = 0.5
_LENGTH_MIN: Final = 1 / 8
_LENGTH_MAX: Final = 2.0


@dataclass(frozen=True, slots=True)
class Effort:
    """What is tried for every method, besides the planner's own choice."""

    outer_rates: tuple[float, ...]
    round_lengths: tuple[float, ...]
    """Only on the slow link."""
    tuning_seed: int
    seeds: tuple[int, ...]


QUICK: Final = Effort((), (0.5, 2.0), tuning_seed=0, seeds=(0,))
THOROUGH: Final = Effort((0.7, 1.4), (0.25, 0.5, 2.0, 4.0), tuning_seed=0, seeds=(1, 2, 3))


def time_to_reach(
    loss: float, outcome_at: Callable[[float], Outcome], useless_s: float = math.inf
) -> float:
    """Interpolate in log time between two runs, a factor of 2 apart in length, around the loss.

    Returns infinity if the longest run misses it, or a run of `useless_s` or more does.
    """
    length = _TARGET_LENGTH
    while outcome_at(length).loss > loss:
        if length >= _LENGTH_MAX or outcome_at(length).seconds >= useless_s:
            return math.inf
        length *= 2
    while outcome_at(length).loss < loss and length > _LENGTH_MIN:
        long = outcome_at(length)
        short = outcome_at(length := length / 2)
        if short.loss > loss:
            share = (short.loss - loss) / (short.loss - long.loss)
            return float(short.seconds * (long.seconds / short.seconds) ** share)
    return outcome_at(length).seconds


class Comparison:
    """Each run is trained once, in the pool. The methods here wait for them, from any thread."""

    def __init__(
        self, pool: Executor, run: RunSpec, effort: Effort, journal: Journal | None = None
    ) -> None:
        self._pool = pool
        self._run = run
        self._effort = effort
        self._journal = journal or Journal()
        self._runs: dict[str, Future[Outcome]] = {}
        self._lock = threading.Lock()
        assert isinstance(run.data, TextSpec)
        self._name = f"{run.data.sha256[:8]}x{run.training.steps}"

    def figures(self) -> tuple[dict[str, Any], dict[str, bool]]:
        """Return the figures, and whether each bound holds."""
        cells = [(link, method) for link in LINKS for method in METHODS]
        rows = dict(zip(cells, in_threads(lambda cell: self._row(*cell), cells), strict=True))
        seconds = {cell: row["seconds_to_target"] or math.inf for cell, row in rows.items()}
        for (link, method), row in rows.items():
            speedup = seconds[link, DEFAULT] / seconds[link, method]
            row["speedup"] = round(speedup, 2) if math.isfinite(speedup) else None
        fastest = {link: min(METHODS, key=lambda method: seconds[link, method]) for link in LINKS}
        methods = {
            method: self._at_equal_tokens(method, Tuning(**rows["unlimited", method]["tuning"]))
            | {
                "fastest_on": [link for link in LINKS if fastest[link] == method],
                "kind": "plug-in in examples/" if method in PLUGINS else "built in",
            }
            for method in METHODS
        }
        default = methods[DEFAULT]
        sparse = methods["sparseloco"]
        slow = self._outcome("slow", DEFAULT, Tuning(), self._effort.tuning_seed, _TARGET_LENGTH)
        report: dict[str, Any] = {
            "sparse_bytes_ratio": round(default["bytes_per_round"] / sparse["bytes_per_round"], 2),
            "sparse_loss_ratio": round(sparse["loss"] / default["loss"], 3),
            "slow_link_speedup": rows["slow", "sparseloco"]["speedup"],
            "slow_link_sending_share": round(
                slow.bytes_up / (LINKS["slow"] or 1) / slow.seconds, 2
            ),
            "target_loss": round(statistics.fmean(map(self._target, self._effort.seeds)), 4),
            "seeds": len(self._effort.seeds),
            "methods": methods,
            "links": {link: {method: rows[link, method] for method in METHODS} for link in LINKS},
        }
        return report, {
            "sparse_bytes_ratio": report["sparse_bytes_ratio"] >= 5,
            "sparse_loss_ratio": report["sparse_loss_ratio"] <= 1.04,
            "slow_link_speedup": (report["slow_link_speedup"] or 0) >= 1.5,
            "slow_link_sending_share": report["slow_link_sending_share"] > 0.5,
        }

    def _at_equal_tokens(self, method: str, tuning: Tuning) -> dict[str, Any]:
        """On the unlimited link, the planner gives every method the same round length."""
        train_with = functools.partial(self._outcome, "unlimited", method, tuning, length=1.0)
        outcomes = in_threads(train_with, self._effort.seeds)
        means = {
            key: round(statistics.fmean(getattr(one, key) for one in outcomes), digits)
            for key, digits in (
                ("loss", 4),
                ("rounds", 1),
                ("bytes_up", None),
                ("bytes_down", None),
            )
        }
        return means | {
            "loss_by_seed": [one.loss for one in outcomes],
            "bytes_per_round": round(means["bytes_up"] / means["rounds"]),
        }

    def _row(self, link: str, method: str) -> dict[str, Any]:
        tuning = self._tune(link, method)
        times = in_threads(functools.partial(self._time, link, method, tuning), self._effort.seeds)
        return {
            "seconds_to_target": _shown(statistics.fmean(times)),
            "seconds_by_seed": list(map(_shown, times)),
            "tuning": asdict(tuning),
        }

    def _tune(self, link: str, method: str) -> Tuning:
        """Choose the round length, and then the outer rate."""
        effort = self._effort
        best = Tuning()
        best_s = self._time(link, method, best, effort.tuning_seed)
        for key, factors in (
            ("round_length", effort.round_lengths if link == "slow" else ()),
            ("outer_rate", effort.outer_rates),
        ):
            for tuning in [replace(best, **{key: factor}) for factor in factors]:
                seconds = self._time(link, method, tuning, effort.tuning_seed, best_s)
                if seconds < best_s:
                    best = tuning
                    best_s = seconds
        return best

    def _time(
        self, link: str, method: str, tuning: Tuning, seed: int, useless_s: float = math.inf
    ) -> float:
        outcome_at = functools.partial(self._outcome, link, method, tuning, seed)
        return time_to_reach(self._target(seed), outcome_at, useless_s)

    def _target(self, seed: int) -> float:
        return self._outcome("unlimited", DEFAULT, Tuning(), seed, _TARGET_LENGTH).loss

    def _outcome(self, link: str, method: str, tuning: Tuning, seed: int, length: float) -> Outcome:
        key = f"{self._name} {link} {method} {tuning} {seed=} {length=}"
        if key in self._journal.earlier:
            return self._journal.earlier[key]
        with self._lock:
            if is_new := key not in self._runs:
                run = replace(self._run, seed=seed)
                run = single(run, batch=run.training.batch, lr=run.optimizer.lr, length=length)
                self._runs[key] = self._pool.submit(train, run, method, LINKS[link], tuning)
        outcome = self._runs[key].result()
        if is_new:
            self._journal.record(key, outcome)
            print(f"{key}: {outcome}", file=sys.stderr)
        return outcome


def _shown(seconds: float) -> float | None:
    return round(seconds, 1) if math.isfinite(seconds) else None
