"""Train on handwritten digits with sixteen peers, seven of which are Byzantine.

All peers run in one process, with the production learner, outer optimizer, aggregation and cores.
Six attacks are each run against a plain mean, a clipped mean and verified rounds, and compared with
an honest run. Verified rounds also face late attacks and attacks on the protocol, and their
overhead is measured. Prints JSON on stdout, and exits with 1 on a regression.
"""

from __future__ import annotations

import argparse
import functools
import json
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from typing import Final, get_args

from benchmarks.bounds import judge_all, print_report
from benchmarks.byzantine import defaults, split
from benchmarks.byzantine.cases import ROUNDS, Defence, Job, Outcome, run
from benchmarks.byzantine.overhead import overhead
from benchmarks.byzantine.report import AT_MOST, RECORDS, figures
from benchmarks.byzantine.verified import PROTOCOL_ATTACKS
from murmura.swarm.runtime.system.calls import usable_cores
from testkit.attacks.gradients import ATTACKS

LATE: Final = ("sign_flip", "little_is_enough")
"""That begin in the middle of the run, too."""
_SEEDS: Final = 3


def main() -> int:
    """Run what the arguments ask for."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.byzantine", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print only JSON, without a table")
    parser.add_argument("--seeds", type=int, default=_SEEDS)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--attack", choices=ATTACKS, help="run only this attack")
    defaults.add_arguments(parser)
    split.add_arguments(parser)
    options = parser.parse_args()
    if options.split:
        return split.main(options)
    if options.defaults:
        return defaults.main(parser, options)
    started_s = time.monotonic()
    attacks = list(ATTACKS) if options.attack is None else [options.attack]
    cost = overhead()  # first: the machine is its own
    runs = _run_all(jobs(attacks, seeds=options.seeds, rounds=options.rounds))
    result = figures(runs, cost) | {"seconds": round(time.monotonic() - started_s, 1)}
    if not options.json:
        _table(result)
    is_recorded = (options.seeds, options.rounds) == (_SEEDS, ROUNDS)
    verdict = judge_all(result, {}, AT_MOST, RECORDS if is_recorded else {})
    return print_report(result | {"bounds_broken": verdict.failures}, verdict)


def jobs(attacks: Sequence[str], *, seeds: int, rounds: int) -> list[Job]:
    """Return all runs; without an attack first."""
    found = []
    for seed in range(1, seeds + 1):
        job = functools.partial(Job, seed=seed, rounds=rounds)
        found += [
            job(rule=rule, attack=attack) for attack in ("", *attacks) for rule in get_args(Defence)
        ]
        found += [
            job(rule="verified", attack=attack, attacked_from=rounds // 2)
            for attack in attacks
            if attack in LATE
        ]
        found += [job(rule="verified", attack=attack) for attack in PROTOCOL_ATTACKS]
    return found


def _run_all(jobs: Sequence[Job]) -> dict[Job, Outcome]:
    """Run jobs on every core we may use, and say each on stderr."""
    runs: dict[Job, Outcome] = {}
    with ProcessPoolExecutor(usable_cores()) as pool:
        waiting = {pool.submit(run, job): job for job in jobs}
        for done in as_completed(waiting):
            job = waiting[done]
            outcome = done.result()
            runs[job] = outcome
            print(
                f"{len(runs)}/{len(jobs)} {job.rule} {job.name or 'nobody lies'} seed={job.seed}: {outcome.final:.1f} %",
                file=sys.stderr,
            )
    return runs


def _table(result: dict[str, object]) -> None:
    for name in (
        "accuracy_without_attackers",
        "accuracy",
        "worst_dip_points",
        "rounds_cheated_at_most",
    ):
        print(f"{name}: {json.dumps(result[name], indent=2)}", file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
