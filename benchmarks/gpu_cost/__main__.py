"""Count the kernel launches, waits and bytes of Murmura's jobs on three simulated GPUs.

`murmura new` chooses each run, and the real code trains it at full size without arithmetic. Counts
are exact, and times are estimates. Prints JSON on stdout, and exits with 1 on a regression.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Final

from benchmarks.bounds import Record, judge, report_and_exit
from benchmarks.gpu_cost.jobs import JOBS
from benchmarks.gpu_cost.steps import Figures
from benchmarks.gpu_cost.trial import traces
from murmura.swarm.runtime.system.calls import usable_cores
from testkit.devices.costs import CARDS

AT_LEAST: Final = {
    "lora_speed_to_trl": 1.3,
    "qlora_speed_to_trl": 1.6,
    "streamed_32b_tokens_s": 90,
    "streamed_30b_mixture_tokens_s": 500,
    "four_streamed_to_pipeline": 1.8,
}
AT_MOST: Final = {
    "mixture_launches_per_token": 30,
    "mixture_waits_per_microbatch": 50,
    "t4_stage_time_to_3060": 1.6,
    "hosts_for_235b": 6,
    "jobs_over_memory": 0,
}
RECORDS: Final = {
    "lora_speed_to_trl": Record(1.70, noise=0.05),
    "qlora_speed_to_trl": Record(1.63, noise=0.05),
    "mixture_launches_per_token": Record(18.3, noise=1),
    "mixture_waits_per_microbatch": Record(27, noise=1),
    "t4_stage_time_to_3060": Record(1.35, noise=0.05),
    "streamed_32b_tokens_s": Record(105, noise=3),
    "streamed_30b_mixture_tokens_s": Record(597, noise=20),
    "four_streamed_to_pipeline": Record(0.76, noise=0.03),
}
"""The counts are exact, but they change slightly with the versions of the libraries."""
_PROCESSES_MAX: Final = 2


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu_cost", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print only JSON, without progress")
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS))
    parser.add_argument("--cards", nargs="+", choices=CARDS, default=list(CARDS))
    options = parser.parse_args()
    started_s = time.monotonic()
    jobs: dict[str, dict[str, Figures]] = {}
    # A process keeps gigabytes of a job's heap, so each job gets a new one.
    with ProcessPoolExecutor(min(_PROCESSES_MAX, usable_cores()), max_tasks_per_child=1) as pool:
        results = pool.map(partial(traces, cards=options.cards), options.jobs)
        for job, cards in zip(options.jobs, results, strict=True):
            jobs[job] = cards
            if not options.json:
                print(f"{time.monotonic() - started_s:.0f} s, {job}: {cards}", file=sys.stderr)
    found = _summary(jobs)
    report_and_exit(found | {"jobs": jobs}, judge(found, AT_LEAST, AT_MOST, RECORDS), started_s)


def _summary(jobs: dict[str, dict[str, Figures]]) -> Figures:
    """Leave out the figures whose jobs were not traced."""

    def per_token(job: str, card: str, key: str) -> float:
        return float(jobs[job][card][key] / jobs[job][card]["tokens"])

    def speed_to_trl(job: str) -> float:
        return float(jobs[job]["4090"]["trl"]["ms"] / jobs[job]["4090"]["ms"])

    def group(job: str) -> Figures:
        found: Figures = jobs[job]["3060"]["group"]
        return found

    def to_pipeline(model: str) -> float:
        streamed, staged = group(f"streamed_{model}"), group(f"four_stages_{model}")
        return float(streamed["useful_tokens_s"] / staged["useful_tokens_s"])

    formulas: dict[str, Callable[[], float]] = {
        "lora_speed_to_trl": lambda: speed_to_trl("lora"),
        "qlora_speed_to_trl": lambda: speed_to_trl("qlora"),
        "mixture_launches_per_token": lambda: per_token("mixture", "4090", "launches"),
        "mixture_waits_per_microbatch": lambda: jobs["mixture"]["4090"]["waits"],
        "t4_stage_time_to_3060": lambda: (
            per_token("stage", "T4", "ms") / per_token("stage", "3060", "ms")
        ),
        "mixture_hours_on_3060s": lambda: jobs["mixture"]["3060"]["hours"]["total"],
        "streamed_32b_tokens_s": lambda: 1e3 / per_token("streamed_32b", "3060", "ms"),
        "streamed_30b_mixture_tokens_s": lambda: 1e3 / per_token("streamed_mixture", "3060", "ms"),
        "four_streamed_to_pipeline": lambda: min(map(to_pipeline, ("32b", "mixture"))),
        "hosts_for_235b": lambda: group("235b")["machines"],
        "tokens_s_of_235b": lambda: group("235b")["tokens_s"],
    }
    found: Figures = {}
    for name, formula in formulas.items():
        with suppress(KeyError):
            found[name] = formula()
    traced = [(CARDS[card], each) for cards in jobs.values() for card, each in cards.items()]
    over = sum(
        each.get("peak_gib", 0) > card.free_gib or each.get("host_gib", 0) > card.host_gib
        for card, each in traced
    )
    refused = sum("refused" in each for _, each in traced)
    return found | {"jobs_over_memory": over, "jobs_refused": refused}


if __name__ == "__main__":
    main()
