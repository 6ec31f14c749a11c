"""Summarizes the runs, and states their goals."""

from __future__ import annotations

import statistics
import time
from collections.abc import Mapping
from typing import Any, Final

import torch

from benchmarks.bounds import Record
from benchmarks.byzantine.cases import LIARS, PEERS, Defence, Job, Outcome, Rule, average

AT_MOST: Final = {
    "clip_costs_points": 1.0,  # of accuracy, in a run without attackers
    "accuracy_gap_points": 1.5,  # of a verified run, to the same one without attackers
    "attackers_not_banned": 0,
    "honest_banned": 0,
    "overhead_ratio": 1.7,
}
RECORDS: Final = {
    "clip_costs_points": Record(0.0, noise=0.6),
    "accuracy_gap_points": Record(0.65, noise=0.6),
}
CHEATED_MAX: Final = 98
"""Rounds of lying until a liar is banned: 99.9 % are, with one validator."""
_NUMBERS: Final = 1_000_000

Runs = Mapping[Job, Outcome]


def figures(runs: Runs, cost: Mapping[str, float]) -> dict[str, Any]:
    """Return every figure.

    Args:
      cost: of a verified round, see `overhead`.
    """
    rules = sorted({job.rule for job in runs})
    names = {rule: _names(runs, rule) for rule in rules}
    result: dict[str, Any] = {
        "peers": PEERS,
        "dishonest": LIARS,
        "seeds": len({job.seed for job in runs}),
        "accuracy_without_attackers": {r: round(_final(runs, r, ""), 2) for r in rules},
        "accuracy": {r: {n: round(_final(runs, r, n), 2) for n in names[r]} for r in rules},
        "worst_dip_points": {r: {n: round(_dip(runs, r, n), 2) for n in names[r]} for r in rules},
        "milliseconds_per_million_numbers": {
            "mean": _milliseconds("mean"),
            "clip": _milliseconds("clip"),
        },
        "clip_costs_points": round(_final(runs, "mean", "") - _final(runs, "clip", ""), 2),
        "verified_costs_points": round(_final(runs, "mean", "") - _final(runs, "verified", ""), 2),
    }
    return result | _verified(runs, names["verified"]) | dict(cost)


def _verified(runs: Runs, names: list[str]) -> dict[str, Any]:
    """Return what became of the liars in verified rounds."""
    attacked = {job: o for job, o in runs.items() if job.rule == "verified" and job.attack}
    clean = _final(runs, "verified", "")
    in_time = [sum(rounds <= CHEATED_MAX for rounds in o.banned) for o in attacked.values()]
    return {
        "accuracy_gap_points": round(max(clean - _final(runs, "verified", n) for n in names), 2),
        "attackers_not_banned": sum(LIARS - count for count in in_time),
        "honest_banned": sum(o.honest_banned for o in attacked.values()),
        "rounds_cheated_at_most": {
            n: max(
                (r for job, o in attacked.items() if job.name == n for r in o.banned), default=None
            )
            for n in names
        },
    }


def _names(runs: Runs, rule: Defence) -> list[str]:
    return list(dict.fromkeys(job.name for job in runs if job.rule == rule and job.attack))


def _final(runs: Runs, rule: Defence, name: str) -> float:
    return statistics.mean(
        outcome.final for job, outcome in runs.items() if (job.rule, job.name) == (rule, name)
    )


def _dip(runs: Runs, rule: Defence, name: str) -> float:
    """Return how far a run ever was below the same one without attackers; the worst of all seeds."""
    clean = {job.seed: o for job, o in runs.items() if (job.rule, job.attack) == (rule, "")}
    return max(
        without - found
        for job, outcome in runs.items()
        if (job.rule, job.name) == (rule, name)
        for without, found in zip(clean[job.seed].accuracies, outcome.accuracies, strict=True)
    )


def _milliseconds(rule: Rule) -> float:
    """Return what averaging the peers' vectors takes on one core."""
    torch.set_num_threads(1)
    generator = torch.Generator().manual_seed(0)
    vectors = [torch.randn(_NUMBERS, generator=generator) for _ in range(PEERS)]
    out = torch.empty(_NUMBERS)
    seconds = []
    for _ in range(5):
        began_s = time.perf_counter()
        average(rule, vectors, out)
        seconds.append(time.perf_counter() - began_s)
    return round(1000 * statistics.median(seconds), 1)
