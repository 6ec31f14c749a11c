"""`--defaults`: attacks on the run that `murmura new` writes. docs/results.md describes the method."""

from __future__ import annotations

import argparse
import math
import multiprocessing
import sys
import tempfile
import time
from concurrent.futures import Executor, Future, ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path
from threading import Lock
from typing import Any, Final

from benchmarks.bounds import Record, figure_names, judge, print_report
from benchmarks.byzantine.trial import Outcome, Trial, train
from benchmarks.scaling.baseline import in_threads
from benchmarks.scaling.runs import SHAKESPEARE, SMALL, single
from murmura.swarm.runtime.system.calls import usable_cores
from testkit.attacks.malicious import ATTACKS
from testkit.swarm.data.texts import read_texts, write_dataset
from testkit.virtual.runs import new_file, parsed

AT_MOST: Final = {
    "loss_ratio_to_honest_only": 1.03,
    "honest_rejected_share": 0.01,
    "honest_banned": 0,
    "defence_time_ratio": 1.08,
    "defence_loss_ratio": 1.005,
}
RECORDS: Final = {"defence_time_ratio": Record(1.09, noise=0.05)}
WORST: Final = ("scaled_5", "little_is_enough_2", "combined")
"""Of the attacks that were measured, those that left the most damage."""
_TOKENS: Final = 600_000
_GROUPS: Final = ((5, 3), (3, 1))
_LENGTHS: Final = 100
"""A baseline's length is rounded up to whole percent of the run, which favours the baseline."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("default runs").add_argument
    add("--defaults", action="store_true", help="attack a transformer run from `murmura new`")
    add("--all", action="store_true", help="every attack, instead of the three worst")
    add("--only", action="append", choices=ATTACKS, help="this attack; may be repeated")
    add("--cost", action="store_true", help="only the defences' cost, without attackers")
    add("--data", type=Path, default=SHAKESPEARE, help="a text of at least 1 MB")
    add("--tokens", type=int, default=_TOKENS)


def main(parser: argparse.ArgumentParser, options: argparse.Namespace) -> int:
    if not options.data.exists():
        parser.error("pass a text of at least 1 MB with --data")
    started_s = time.monotonic()
    cores = usable_cores()
    attacks = options.only or (ATTACKS if options.all else WORST)
    with ProcessPoolExecutor(cores, multiprocessing.get_context("spawn")) as pool:
        figures = Figures(pool, options.data, options.tokens)
        clean = in_threads(figures.clean, map(sum, _GROUPS))
        cases = [(attack, *group) for group in _GROUPS for attack in attacks if not options.cost]
        attacked = in_threads(lambda case: figures.attacked(*case), cases)
        own_texts = {} if options.cost else figures.own_texts()
    rows = [*clean, *attacked, own_texts]
    measured = [key for key in AT_MOST if any(key in row for row in rows)]
    report = {key: max(row[key] for row in rows if key in row) for key in measured}
    is_recorded = options.tokens == _TOKENS and options.data.resolve() == SHAKESPEARE.resolve()
    verdict = judge(report, {}, AT_MOST, RECORDS if is_recorded else {})
    broken = figure_names(verdict.failures)
    report |= {"attacks": attacked, "without_attackers": clean, "own_texts": own_texts}
    report |= {"bounds_broken": broken, "seconds": round(time.monotonic() - started_s)}
    return print_report(report, verdict, indent=None if options.json else 2)


class Figures:
    """Each public method returns one row of the report, and may run in its own thread."""

    def __init__(self, pool: Executor, data: Path, tokens: int) -> None:
        self._pool = pool
        self._tokens = tokens
        self._run = parsed(new_file(data, SMALL, tokens=tokens))
        self._started: dict[str, Future[Outcome]] = {}
        self._lock = Lock()

    def clean(self, peers: int) -> dict[str, Any]:
        defended, plain = self._both(Trial(run=self._run, honest=peers))
        ratios = defended.seconds / plain.seconds, defended.cpu_ratio / plain.cpu_ratio
        return {
            "peers": peers,
            "loss": round(defended.loss, 4),
            "defence_loss_ratio": round(defended.loss / plain.loss, 4),
            "defence_time_ratio": round(max(ratios), 3),
            "virtual_time_ratio": round(ratios[0], 3),
            "cpu_time_ratio": round(ratios[1], 3),
        } | _fairness(defended, attacked=False)

    def attacked(self, attack: str, honest: int, malicious: int) -> dict[str, Any]:
        trial = Trial(run=self._run, honest=honest, malicious=malicious, attack=attack)
        defended, plain = self._both(trial)
        run = self._run
        length = min(1.0, math.ceil(defended.honest_share * _LENGTHS) / _LENGTHS)
        shorter = single(run, batch=run.training.batch, lr=run.optimizer.lr, length=length)
        alone = self._train(Trial(run=replace(shorter, table=run.table), honest=honest))
        row = {
            "attack": attack,
            "malicious": f"{malicious} of {honest + malicious}",
            "loss_ratio_to_honest_only": round(defended.loss / alone.loss, 4),
            "loss": round(defended.loss, 4),
            "loss_honest_only": round(alone.loss, 4),
            "loss_undefended": round(plain.loss, 4) if math.isfinite(plain.loss) else None,
            "honest_token_share": round(defended.honest_share, 3),
            "honest_token_share_undefended": round(plain.honest_share, 3),
            "rounds_rejected": defended.rejected,
            "attackers_suspended": defended.attackers_suspended,
        } | _fairness(defended, attacked=True)
        print(row, file=sys.stderr)
        return row

    def own_texts(self) -> dict[str, Any]:
        with tempfile.TemporaryDirectory() as folder:
            texts = read_texts(())
            paths = [write_dataset(Path(folder, name), {name: texts[name]}) for name in texts]
            size = {key: SMALL[key] for key in ("layers", "width", "heads")}
            own = {"own_data": True, "members": len(paths)}
            run = parsed(new_file(paths[0], size, tokens=self._tokens // len(paths), **own))
            outcome = self._train(Trial(run=run, honest=len(paths), texts=tuple(map(str, paths))))
        return {"peers": len(paths), "rounds": outcome.rounds} | _fairness(outcome, attacked=False)

    def _both(self, trial: Trial) -> list[Outcome]:
        return in_threads(self._train, (trial, replace(trial, defended=False)))

    def _train(self, trial: Trial) -> Outcome:
        with self._lock:
            if repr(trial) not in self._started:
                self._started[repr(trial)] = self._pool.submit(train, trial)
        return self._started[repr(trial)].result()


def _fairness(outcome: Outcome, *, attacked: bool) -> dict[str, Any]:
    """The honest work of a rejected round is used in its repetition. Without attackers it counts as rejected."""
    rejected = 0.0 if attacked else outcome.rejected / outcome.rounds
    return {
        "honest_rejected_share": round(outcome.honest_refused_share + rejected, 4),
        "honest_banned": outcome.honest_blamed,
    }
