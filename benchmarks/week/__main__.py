"""Play seeded weeks of volunteers who come and go, and check that no work is lost or stalls.

The real daemon and its commands run in every mode, on simulated machines, disks, links and DHT.
Prints JSON on stdout, and exits with 1 if an invariant is broken.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

if __name__ == "__main__" and sys.flags.hash_randomization:  # sets must have the same order
    os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})

from benchmarks.affinity import simulation_pool
from benchmarks.week.checks.quality import compare_models, reference_of
from benchmarks.week.exemptions import Exemption
from benchmarks.week.findings import FAILURES, Findings
from benchmarks.week.gaining import has_gaining_run, play_gaining
from benchmarks.week.plans import MODES, plan_of, store, stored_seeds
from benchmarks.week.week import play_events, play_week
from murmura.node.machine.host.limits import processor
from murmura.swarm.runtime.system.calls import usable_cores
from testkit.world.world import load_modules

_COMPARED: Final = ("wrong_results", "slowed_by_joiners")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.week", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print only JSON, without progress")
    parser.add_argument("--seeds", type=int, default=100, help="the modes take turns")
    parser.add_argument("--first", type=int, default=1000, help="the first seed")
    parser.add_argument("--only", type=int, nargs="+", metavar="SEED", help="in place of a range")
    parser.add_argument("--stored", action="store_true", help="play the stored weeks instead")
    parser.add_argument("--store", action="store_true", help="store the events of failing weeks")
    parser.add_argument("--mode", choices=MODES, nargs="+", default=MODES, help="skip the others")
    parser.add_argument("--replay", type=int, metavar="SEED", help="show one week and its logs")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="write each week's log there")
    parser.add_argument(
        "--no-reference",
        action="store_true",
        help="play no undisturbed runs, and omit wrong_results and slowed_by_joiners",
    )
    parser.add_argument("--jobs", type=int, default=usable_cores())
    options = parser.parse_args()
    if (seed := options.replay) is not None:
        failures = play_week(plan_of(seed), seed).failures
        if has_gaining_run(seed) and not (failures or options.no_reference):
            failures = play_gaining(seed, log_to=sys.stderr.fileno()).failures
        print(json.dumps({"seed": seed, "failures": list(failures.items())}))
        return 1 if failures else 0
    if options.logs:
        options.logs.mkdir(parents=True, exist_ok=True)
    seeds = options.only or range(options.first, options.first + options.seeds)
    if options.stored:
        seeds = stored_seeds()
    chosen = [seed for seed in seeds if _mode_of(seed) in options.mode]
    if not chosen:
        parser.error("none of these seeds has that mode: raise --seeds")
    result = _play_all(
        chosen, options.jobs, options.logs, is_quiet=options.json, compares=not options.no_reference
    )
    print(json.dumps(result | processor()))
    if options.store:
        for seed in result["failed_seeds"]:
            store(seed)
    return 1 if result["failed_seeds"] else 0


def _play_all(
    seeds: Sequence[int], jobs: int, logs: Path | None, *, is_quiet: bool, compares: bool
) -> dict[str, Any]:
    started_s = time.monotonic()
    failures = Counter[str]()
    counts = Counter[str]()
    exemptions = Counter[Exemption]()
    failed = {}
    load_modules()
    with simulation_pool(jobs) as pool:
        kinds = sorted({plan_of(seed).kind for seed in seeds})
        references = {kind: pool.submit(reference_of, kind) for kind in kinds if compares}
        weeks = pool.map(partial(_play, logs, compares), seeds)
        for seed, findings in zip(seeds, weeks, strict=True):
            if compares:
                compare_models(findings, references[plan_of(seed).kind].result())
            exemptions.update(findings.exemptions)
            failures.update(findings.failures.keys())
            counts += findings.counts
            if findings.failures:
                failed[seed] = [": ".join(failure) for failure in findings.failures.items()]
            if not is_quiet:
                plan = plan_of(seed)
                title = f"{time.monotonic() - started_s:.0f} s, seed {seed} ({plan.kind}; {plan.setup}):"
                print(title, *failed.get(seed, ["ok"]), file=sys.stderr)
    modes = Counter(map(_mode_of, seeds))
    return {
        "seeds": len(seeds),
        "seeds_per_mode": min(modes[mode] for mode in MODES),
        "team_seeds": modes["gossip"],
        "seat_seeds": sum(plan_of(seed).kind.endswith("seats") for seed in seeds),
        **{kind: failures[kind] for kind in FAILURES if compares or kind not in _COMPARED},
        "events": dict(sorted(counts.items())),
        "exemptions": {each.name.lower(): exemptions[each] for each in Exemption},
        "failed_seeds": failed,
        "seconds": round(time.monotonic() - started_s, 1),
    }


def _mode_of(seed: int) -> str:
    return MODES[seed % len(MODES)]


def _play(logs: Path | None, compares: bool, seed: int) -> Findings:
    """A week whose simulation crashes has not finished."""
    try:
        with open(logs / f"{seed}.log" if logs else os.devnull, "wb") as file:
            findings = play_events(plan_of(seed), seed, log_to=file.fileno())
            if compares and has_gaining_run(seed):
                gaining = play_gaining(seed, log_to=file.fileno())
                findings.failures |= gaining.failures
                findings.counts += gaining.counts
            return findings
    except (AssertionError, EOFError) as error:
        return Findings({"unfinished": repr(error)[-600:]})


if __name__ == "__main__":
    sys.exit(main())
