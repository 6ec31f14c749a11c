"""Teach a generated FAQ to a chat model on two daemons: `python -m benchmarks.answers --json`.

The runs have the defaults of `murmura new --model MODEL --lora 16`, and plain `transformers` scores
their exports. docs/results.md describes the method. Needs the extra `huggingface`.
"""

from __future__ import annotations

import math
import sys
import tempfile
import time
import tomllib
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from benchmarks.answers.daemons import Tuned, tune
from benchmarks.answers.faqs import FAQS, Fact, facts_of, write_table
from benchmarks.bounds import Record, judge, print_report
from benchmarks.own_data.daemons import murmura
from murmura.node.commands.create.fine_tuning import FACT_PASSES
from murmura.protocols.run import run_from_plain
from murmura.swarm.runtime.hosting.threads import load_torch

if TYPE_CHECKING:
    from benchmarks.answers.scoring import Quiz

AT_LEAST: Final = {
    "right_shared": 0.95,
    "right_own_data": 0.9,
    "general_kept": 0.9,
    "general_questions": 60,
    "reworded_gain_standard_errors": -2.0,
}
AT_MOST: Final = {"eval_disagreement": 0.05, "rehearsal_time_ratio": 1.6}
RECORDS: Final = {"general_kept": Record(64 / 74, noise=0.06)}
"""This is the result of `pair`, the worst case. One question is 0.014."""
_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
_FAQ: Final = "shop"
_SEED: Final = 0
_RANK: Final = 16
_CASES: Final = ("shared", "own_data", "pair")
_PHRASINGS: Final = 3


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option("--faq", type=click.Choice(list(FAQS)), default=_FAQ, show_default=True)
@click.option("--seed", type=int, default=_SEED, show_default=True, help="Of the facts.")
@click.option(
    "--phrasings/--no-phrasings", default=False, help="Also teach several phrasings per fact."
)
@click.option(
    "--case",
    "cases",
    type=click.Choice(["shared", "own_data", "pair", "pipeline"]),
    multiple=True,
    default=_CASES,
    show_default=True,
    help="What to train. `pair` is one learner with rehearsal and one without.",
)
@click.option("--lora", default=_RANK, show_default=True, help="The rank; 0 tunes all weights.")
@click.option(
    "--model",
    default=_MODEL,
    show_default=True,
    help="A chat model: a Hugging Face Hub name or a directory.",
)
def main(
    *,
    as_json: bool,
    faq: str,
    seed: int,
    phrasings: bool,
    cases: tuple[str, ...],
    lora: int,
    model: str,
) -> None:
    """Measure, print, and exit 1 if a figure has regressed."""
    started_s = time.monotonic()
    load_torch(1)
    cases += ("phrasings",) * phrasings
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:  # a unix socket needs a short path
        runs = compare(Path(name), model, facts_of(faq, seed), FAQS[faq][1], cases, lora)
    result = summary(runs)
    is_default = (model, faq, seed, lora) == (_MODEL, _FAQ, _SEED, _RANK)
    is_recorded = is_default and {"pair"} <= set(cases) <= set(_CASES)
    verdict = judge(result, AT_LEAST, AT_MOST, RECORDS if is_recorded else {})
    about = {
        "model": model,
        "faq": faq,
        "seed": seed,
        "lora": lora,
        "seconds": round(time.monotonic() - started_s),
    }
    sys.exit(print_report(result | {"runs": runs, **about}, verdict))


def compare(
    folder: Path, model: str, facts: Sequence[Fact], suffix: str, cases: Sequence[str], rank: int
) -> dict[str, dict[str, Any]]:
    """Train and score each case."""
    from benchmarks.answers.paired import train_pair
    from benchmarks.answers.scoring import known_to
    from benchmarks.real_models.models import model_folder

    def table(name: str, rows: Sequence[tuple[str, str]]) -> Path:
        return write_table(folder / f"{name}{suffix}", rows)

    taught = [(fact.questions[0], fact.answer) for fact in facts]
    everything = table("asked", [*taught, *((fact.reworded, fact.answer) for fact in facts)])
    halves = [table(f"half{n}", taught[n::2]) for n in range(2)]
    varied = table("varied", [(q, f.answer) for f in facts for q in f.questions[:_PHRASINGS]])
    on_daemons: dict[str, tuple[list[Path], tuple[str, ...]]] = {
        "shared": ([table("faq", taught)] * 2, ()),
        "own_data": (halves, ("--own-data",)),
        "phrasings": ([varied] * 2, ("--passes", str(math.ceil(FACT_PASSES / _PHRASINGS)))),
        "pipeline": ([table("faq", taught)] * 2, ("--stages", "2")),
    }
    base = model_folder(model)
    common = ("--model", str(base), *(("--lora", str(rank)) if rank else ()))

    def pair() -> dict[str, dict[str, Any]]:
        text = murmura(folder / "pair", "new", halves[0], *common)
        return train_pair(run_from_plain(tomllib.loads(text)), facts[::2], known.result())

    scored = {}
    # These work while the daemons train. `transformers` cannot load two models at once.
    with ThreadPoolExecutor(1) as evaluator, ThreadPoolExecutor(1) as scorer:
        known = scorer.submit(known_to, base)
        paired = scorer.submit(pair) if "pair" in cases else None
        for name, (datasets, options) in on_daemons.items():
            if name in cases:
                click.echo(f"training: {name}", err=True)
                tuned = tune(folder / name, datasets, *common, *options)
                verdicts = evaluator.submit(tuned.verdicts, everything)
                scored[name] = scorer.submit(_score, tuned, facts, known.result(), verdicts)
    return {name: run.result() for name, run in scored.items()} | (
        paired.result() if paired else {}
    )


def _score(
    tuned: Tuned, facts: Sequence[Fact], known: Quiz, verdicts: Future[dict[str, Any]]
) -> dict[str, Any]:
    """Ask the taught, reworded and general questions, and compare with `murmura eval`."""
    from benchmarks.answers.scoring import Scorer

    scorer = Scorer(tuned.export)
    taught = {fact.questions[0]: [fact.value] for fact in facts}
    reworded = {fact.reworded: [fact.value] for fact in facts}
    missed = scorer.missed(taught | reworded)
    lost = scorer.missed(known)
    rows = verdicts.result()
    disputed = [rows[q] for q in taught | reworded if rows[q]["right"] == (q in missed)]
    return {
        "facts": len(facts),
        "right": len(taught.keys() - missed),
        "reworded": len(reworded),
        "right_reworded": len(reworded.keys() - missed),
        "general": len(known),
        "general_lost": lost,
        "disagreements": len(disputed),
        "disputed_rows": disputed,
        "status_answers": tuned.status["answers"],
        "steps": tuned.status["steps"],
        "took_best": tuned.took_best,
        "seconds": round(tuned.seconds),
    }


def summary(runs: Mapping[str, Mapping[str, Any]]) -> dict[str, float]:
    """Return the shares. `general_kept` and `eval_disagreement` are those of the worst run."""
    found = {}
    for name, run in runs.items():
        found[f"right_{name}"] = run["right"] / run["facts"]
        found[f"reworded_{name}"] = run["right_reworded"] / run["reworded"]
        found[f"general_{name}"] = 1 - len(run["general_lost"]) / run["general"]
    found["general_questions"] = min(run["general"] for run in runs.values())
    found["general_kept"] = min(found[f"general_{name}"] for name in runs if name != "unrehearsed")
    if evaluated := [run for run in runs.values() if "disagreements" in run]:
        found["eval_disagreement"] = max(r["disagreements"] / (2 * r["facts"]) for r in evaluated)
    if control := runs.get("unrehearsed"):
        found["rehearsal_time_ratio"] = runs["alone"]["cpu_s"] / control["cpu_s"]
        shares = found["reworded_alone"], found["reworded_unrehearsed"]
        error = math.sqrt(sum(p * (1 - p) for p in shares) / control["reworded"])
        error = max(error, 1 / control["reworded"])
        found["reworded_gain_standard_errors"] = (shares[0] - shares[1]) / error
    return {key: round(value, 4) for key, value in found.items()}


if __name__ == "__main__":
    main()
