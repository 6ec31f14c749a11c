"""Measure how much sooner four members reach one machine's reward with GRPO.

SmolLM2-135M-Instruct learns two-digit sums. Each side's learning rate is swept on seed 0. Time is
CPU time plus transfers at 20 Mbit/s. Prints JSON on stdout; the speedup has no goal.
"""

from __future__ import annotations

import contextlib
import json
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.bounds import judge, report_and_exit
from benchmarks.grpo import figures, work
from benchmarks.grpo.sums import TEST, VALIDATION

_RATES: Final = (1.25e-4, 2.5e-4, 5e-4)
_GROUP_RATES: Final = (5e-4, 1e-3, 2e-3)
_SWEEP_SEED: Final = 0
_SWEEP_SUMS: Final = 64


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option("--steps", default=30, show_default=True, help="Steps per member.")
@click.option("--sweep-steps", default=12, show_default=True, help="The same, in the sweep.")
@click.option("--sums", default=len(TEST), type=click.IntRange(1, len(TEST)), help="Sums to score.")
@click.option("--seed", "seeds", multiple=True, default=(1, 2), show_default=True)
@click.option("--rate", "rates", multiple=True, default=_RATES, help="One machine's rates to try.")
@click.option(
    "--group-rate",
    "group_rates",
    multiple=True,
    default=_GROUP_RATES,
    help="The members' rates to try.",
)
@click.option(
    "--keep",
    type=click.Path(file_okay=False, path_type=Path),
    help="A directory that stores each run's result, from which the command resumes.",
)
def main(
    *,
    as_json: bool,
    steps: int,
    sweep_steps: int,
    sums: int,
    seeds: Sequence[int],
    rates: Sequence[float],
    group_rates: Sequence[float],
    keep: Path | None,
) -> None:
    """Sweep, measure and print."""
    started_s = time.monotonic()
    with contextlib.nullcontext(keep) if keep else tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.mkdir(parents=True, exist_ok=True)
        total, unseen = work.MEMBERS * sweep_steps, VALIDATION[: min(sums, _SWEEP_SUMS)]
        lone = {
            rate: _stored(folder, work.alone, _SWEEP_SEED, rate, [total], unseen)["rewards"][0]
            for rate in rates
        }
        group = {
            rate: _stored(folder, work.group, _SWEEP_SEED, rate, total, unseen)["reward"]
            for rate in group_rates
        }
        rate, group_rate = max(lone, key=lone.__getitem__), max(group, key=group.__getitem__)
        lengths = [round(share * work.MEMBERS * steps) for share in figures.LENGTHS]
        compared = {
            seed: _compare(
                _stored(folder, work.alone, seed, rate, lengths, TEST[:sums]),
                _stored(folder, work.group, seed, group_rate, lengths[-1], TEST[:sums]),
            )
            for seed in seeds
        }
    result = {
        "seeds": compared,
        "lone_steps": lengths,
        "lone_rate": rate,
        "group_rate": group_rate,
        "lone_sweep": {rate: round(reward, 3) for rate, reward in lone.items()},
        "group_sweep": {rate: round(reward, 3) for rate, reward in group.items()},
    }
    report_and_exit(result, judge(result, {}, {}), started_s)


def _stored(
    folder: Path,
    run: Callable[..., work.Result],
    seed: int,
    rate: float,
    steps: int | list[int],
    unseen: Sequence[object],
) -> Any:
    name = f"{run.__name__}, seed {seed}, rate {rate:g}, steps {steps}, {len(unseen)} sums"
    file = folder / f"{name}.json"
    if not file.exists():
        print(name, file=sys.stderr)
        file.write_text(json.dumps(run(seed, rate, steps, unseen)))
    return json.loads(file.read_text())


def _compare(lone: work.Result, group: work.Result) -> dict[str, Any]:
    members = group["members"]
    seconds = figures.group_seconds(members)
    steps = max(len(each["training_rewards"]) for each in members)
    lone_steps = [share * len(lone["training_rewards"]) for share in figures.LENGTHS]
    return figures.speedup(group["reward"], seconds, lone["rewards"], lone["seconds"]) | {
        "in_steps": figures.speedup(group["reward"], steps, lone["rewards"], lone_steps),
        "lone_rewards": [round(each, 3) for each in lone["rewards"]],
        "lone_seconds": [round(each, 1) for each in lone["seconds"]],
        "group_reward": round(group["reward"], 3),
        "group_seconds": round(seconds, 1),
        "rounds": members[0]["rounds"],
        "member_steps": [len(each["training_rewards"]) for each in members],
        "member_cpu_seconds": [round(each["cpu_seconds"], 1) for each in members],
        "member_transfer_seconds": [round(figures.transfer_seconds(each), 1) for each in members],
    }


if __name__ == "__main__":
    main()
