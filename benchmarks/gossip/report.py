"""Summarizes the learning curves and checks the bounds."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any, Final

from benchmarks.bounds import Record, Verdict, judge, judge_all
from benchmarks.gossip.cases import PLAIN_ROUNDS, ROUNDS, Job, accuracy_at, rounds_until
from benchmarks.gossip.liars import LIES
from benchmarks.gossip.swarm import Curve

TARGET: Final = 90.0
"""Percent, on the digits. On other images: `TARGET_SHARE` of what federated averaging reaches."""
TARGET_SHARE: Final = 0.95

BOUNDS: Final = {
    "ratio_to_federated": "at most 2.2 in each case",
    "mean_ratio_to_federated": "at most 1.7 over all cases",
    "ratio_of_plain": "at least 5 in each case",
    "accuracy_gap_points": "at most 2 in each case",
}
AT_LEAST: Final = {"ratio_of_plain": 5}
AT_MOST: Final = {
    "ratio_to_federated": 2.2,
    "accuracy_gap_points": 2,
    "mean_ratio_to_federated": 1.7,
}
RECORDS: Final = {
    "ratio_to_federated": Record(1.64, noise=0.35),
    "mean_ratio_to_federated": Record(1.38, noise=0.2),
}
LIARS_BOUND_POINTS: Final = 5.0
LIARS_AT_MOST: Final = dict.fromkeys(LIES, LIARS_BOUND_POINTS)
"""The points of accuracy that each attack may cost."""
LIARS_RECORDS: Final = {
    "flip": Record(0.3, noise=1.2),
    "flip_times_1000": Record(0.0, noise=1.2),
    "zero": Record(-0.1, noise=1.2),
    "variance_times_10000": Record(0.0, noise=1.2),
    "a_little_is_enough": Record(3.4, noise=1.2),
}

Runs = Mapping[Job, Curve]


def case_figures(runs: Runs, *, depth: int, data: str, own_target: bool) -> dict[str, Any]:
    """Return the figures of one depth and one cut of the data; each the median over the seeds."""

    def of(method: str) -> list[Curve]:
        found = [j for j in runs if (j.method, j.depth, j.data) == (method, depth, data)]
        return [runs[job] for job in sorted(found, key=lambda job: job.seed)]

    reached = statistics.median(accuracy_at(curve, ROUNDS) for curve in of("federated"))
    target = reached * TARGET_SHARE if own_target else TARGET
    caps = {"plain": PLAIN_ROUNDS}
    rounds = {
        method: [rounds_until(curve, target) for curve in of(method)]
        for method in ("federated", "ours", "ours_mean_target", "plain")
    }
    middle = {
        method: statistics.median(
            value if value is not None else caps.get(method, ROUNDS) for value in values
        )
        for method, values in rounds.items()
    }
    ours = statistics.median(accuracy_at(curve, ROUNDS) for curve in of("ours"))
    return {
        "depth": depth,
        "data": data,
        "target_accuracy": round(target, 2),
        "rounds_until_target": rounds,
        "rounds_median": middle,
        "plain_reached_target": all(value is not None for value in rounds["plain"]),
        "accuracy_federated": round(reached, 2),
        "accuracy_ours": round(ours, 2),
        "ratio_to_federated": round(middle["ours"] / middle["federated"], 2),
        "mean_target_ratio_to_federated": round(
            middle["ours_mean_target"] / middle["federated"], 2
        ),
        "ratio_of_plain": round(middle["plain"] / middle["ours"], 2),
        "accuracy_gap_points": round(reached - ours, 2),
    }


def all_cases(runs: Runs, *, own_target: bool) -> dict[str, Any]:
    """Return every case, and the worst of each figure."""
    kinds = sorted({(job.depth, job.data) for job in runs})
    cases = [case_figures(runs, depth=d, data=k, own_target=own_target) for d, k in kinds]
    return {
        "ratio_to_federated": max(case["ratio_to_federated"] for case in cases),
        "mean_ratio_to_federated": round(_mean_ratio(cases), 2),
        "ratio_of_plain": min(case["ratio_of_plain"] for case in cases),
        "accuracy_gap_points": max(case["accuracy_gap_points"] for case in cases),
        "cases": cases,
        "bounds": BOUNDS,
    }


def verdict_on_cases(figures: Mapping[str, Any], *, is_recorded: bool) -> Verdict:
    unrounded = {**figures, "mean_ratio_to_federated": _mean_ratio(figures["cases"])}
    return judge_all(unrounded, AT_LEAST, AT_MOST, RECORDS if is_recorded else {})


def _mean_ratio(cases: Sequence[Mapping[str, Any]]) -> float:
    return float(statistics.mean(case["ratio_to_federated"] for case in cases))


def with_liars(runs: Runs, lies: Sequence[str]) -> dict[str, Any]:
    """Return what each lie costs the honest peers, medians over the seeds."""

    def reached(method: str, lie: str | None) -> float:
        found = [curve for job, curve in runs.items() if (job.method, job.lie) == (method, lie)]
        return statistics.median(accuracy_at(curve, ROUNDS) for curve in found)

    without = reached("ours", None)
    cases = {
        lie: {
            "accuracy_ours": round(reached("ours", lie), 2),
            "accuracy_plain": round(reached("plain", lie), 2),
            "accuracy_gap_points_with_liars": round(without - reached("ours", lie), 2),
        }
        for lie in lies
    }
    gaps = {lie: case["accuracy_gap_points_with_liars"] for lie, case in cases.items()}
    return {
        "accuracy_without_liars": round(without, 2),
        "accuracy_plain_without_liars": round(reached("plain", None), 2),
        "accuracy_gap_points_with_liars": max(gaps.values()),
        "cases": cases,
        "bounds": {"accuracy_gap_points_with_liars": f"at most {LIARS_BOUND_POINTS} for each"},
    }


def verdict_on_liars(figures: Mapping[str, Any], *, is_recorded: bool) -> Verdict:
    gaps = {lie: case["accuracy_gap_points_with_liars"] for lie, case in figures["cases"].items()}
    return judge(gaps, {}, LIARS_AT_MOST, LIARS_RECORDS if is_recorded else {})
