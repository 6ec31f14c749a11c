"""How much sooner several machines reach a validation loss than one. Exits with 1 on a regression."""

from __future__ import annotations

import argparse
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from benchmarks.bounds import Record, Verdict, figure_names, judge, print_report
from benchmarks.scaling.baseline import in_threads
from benchmarks.scaling.figures import Figures
from benchmarks.scaling.runs import PYTHON_SOURCE, SHAKESPEARE
from benchmarks.scaling.trials import Trials
from murmura.swarm.runtime.system.calls import usable_cores

AT_LEAST: Final = {
    "speedup_2_daemons": 1.5,
    "speedup_4": 2.5,
    "speedup_8": 3.5,
    "speedup_4_with_costs": 2.0,
    "speedup_4_lora": 2.0,
    "speedup_with_slow_peer": 1.05,
    "recipe_speedup": 2.5,
}
RECORDS: Final = {
    "speedup_2_daemons": Record(1.25, noise=0.25),
    "speedup_4": Record(3.34, noise=0.5),
    "speedup_8": Record(5.82, noise=0.9),
}
"""They also cover Python source, whose results differ by up to 7%."""
UNSWEPT_RECORDS: Final = {"speedup_4_lora": Record(3.36, noise=0.6)}
"""A sweep may find a better baseline."""
_TOKENS: Final = 2_500_000
_DEFAULT_PARTS: Final = ("peers", "slow_peer", "recipe", "costs", "daemons")
_PARTS: Final = (*_DEFAULT_PARTS, "larger", "lora")
_PLOTTED: Final = (1, 2, 4, 8)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scaling", description=__doc__)
    add = parser.add_argument
    add("--json", action="store_true", help="print one JSON object")
    add("--data", type=Path, help="a text of at least 1 MB (default: Tiny Shakespeare)")
    add("--all", action="store_true", help="all parts with sweeps, also on Python source code")
    add("--part", action="append", choices=_PARTS, help="run only this part; may be repeated")
    add("--sweep", action="store_true", help="search for the single machine's best rates again")
    add("--tokens", type=int, default=_TOKENS)
    add("--cache", type=Path, help="reuse the runs stored here; empty it when the code changes")
    add("--plot", type=Path, help="write loss over time for 1, 2, 4 and 8 peers to this image")
    options = parser.parse_args()
    if options.data is None and not SHAKESPEARE.exists():
        parser.error("pass a text of at least 1 MB with --data")
    parts = options.part or (_PARTS if options.all else _DEFAULT_PARTS)
    cores = usable_cores()
    if cores < 2 and "daemons" in parts:
        parser.error("two daemons need two cores")
    reports: list[dict[str, Any]] = []
    verdicts: list[Verdict] = []
    with tempfile.TemporaryDirectory() as temporary:
        cache = options.cache or Path(temporary)
        cache.mkdir(parents=True, exist_ok=True)
        with closing(Trials(cache, cores)) as trials:
            for text in (options.data or SHAKESPEARE, *([PYTHON_SOURCE] if options.all else ())):
                figures = Figures(
                    text, trials, tokens=options.tokens, sweep=options.sweep or options.all
                )
                if options.plot and not reports:
                    _plot(figures, options.plot)
                found = _measure(figures, parts)
                verdicts.append(judge(found, AT_LEAST, {}, _records(text, options)))
                below = figure_names(verdicts[-1].missed_goals)
                reports.append({"data": text.name, **found, "below_bound": below})
    report = reports[0] | ({"second_text": reports[1]} if options.all else {})
    verdict = _of_both_texts(*verdicts) if options.all else verdicts[0]
    return print_report(report, verdict, indent=None if options.json else 2)


def _records(text: Path, options: argparse.Namespace) -> dict[str, Record]:
    is_measured = text.resolve() in (SHAKESPEARE.resolve(), PYTHON_SOURCE.resolve())
    if not is_measured or options.tokens != _TOKENS:
        return {}
    return RECORDS if options.sweep or options.all else RECORDS | UNSWEPT_RECORDS


def _of_both_texts(first: Verdict, second: Verdict) -> Verdict:
    return Verdict(
        [*first.missed_goals, *(f"second_text.{line}" for line in second.missed_goals)],
        [*first.failures, *(f"second_text.{line}" for line in second.failures)],
    )


def _measure(figures: Figures, parts: tuple[str, ...]) -> dict[str, Any]:
    found = in_threads(lambda part: getattr(figures, part)(), (p for p in parts if p != "daemons"))
    if "daemons" in parts:  # on an otherwise idle machine
        found.append(figures.daemons())
    return {key: value for part in found for key, value in part.items()}


def _plot(figures: Figures, path: Path) -> None:
    from matplotlib.figure import Figure

    outcomes = in_threads(figures.equal_peers, _PLOTTED)
    figure = Figure(figsize=(7, 3.6), layout="constrained")
    axes = figure.subplots()
    for peers, outcome in zip(_PLOTTED, outcomes, strict=True):
        times = [100 * time / outcomes[0].time for time, _ in outcome.curve]
        label = f"{peers} peer{'s' * (peers > 1)}: final loss {outcome.loss:.3f}"
        axes.plot(times, [loss for _, loss in outcome.curve], marker=".", label=label)
    axes.set(
        xlabel="time as tokens per peer (% of one machine's run)", ylabel="validation loss", xlim=0
    )
    axes.grid(alpha=0.3)
    axes.legend()
    figure.savefig(path, dpi=110)


if __name__ == "__main__":
    sys.exit(main())
