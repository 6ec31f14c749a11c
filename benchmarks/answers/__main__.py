"""Teach a generated FAQ to a chat model on two daemons: `python -m benchmarks.answers --json`.

The runs have the defaults of `murmura new --model MODEL --lora 16`, and plain `transformers` scores
their exports. docs/results.md describes the method. Needs the extra `huggingface`.
"""

from __future__ import annotations

import json
import math
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.answers.daemons import Tuned, tune
from benchmarks.answers.faqs import FAQS, Fact, facts_of, write_table
from benchmarks.bounds import outside
from benchmarks.workers import processor
from murmura.node.create.fine_tuning import FACT_PASSES
from murmura.swarm.hosting.threads import load_torch

AT_LEAST: Final = {"right_shared": 0.95, "right_own_data": 0.9}
AT_MOST: Final = {"eval_disagreement": 0.05}
_PHRASINGS: Final = 3


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option("--faq", type=click.Choice(list(FAQS)), default="shop", show_default=True)
@click.option("--seed", type=int, default=0, show_default=True, help="Of the facts.")
@click.option(
    "--phrasings/--no-phrasings", default=True, help="Also teach several phrasings per fact."
)
@click.option(
    "--model",
    default="HuggingFaceTB/SmolLM2-135M-Instruct",
    show_default=True,
    help="A chat model: a Hugging Face Hub name or a directory.",
)
def main(*, as_json: bool, faq: str, seed: int, phrasings: bool, model: str) -> None:
    """Measure, print, and exit 1 if a bound is missed."""
    started_s = time.monotonic()
    load_torch(1)
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:  # a unix socket needs a short path
        runs = compare(Path(name), model, facts_of(faq, seed), FAQS[faq][1], phrasings=phrasings)
    result = summary(runs)
    broken = broken_bounds(result)
    about = {
        "model": model,
        "faq": faq,
        "seed": seed,
        "seconds": round(time.monotonic() - started_s),
    }
    print(json.dumps(result | {"runs": runs, "ok": not broken, **about, **processor()}))
    for line in broken:
        click.echo(line, err=True)
    sys.exit(1 if broken else 0)


def compare(
    folder: Path, model: str, facts: Sequence[Fact], suffix: str, *, phrasings: bool
) -> dict[str, dict[str, Any]]:
    """Train on shared data, on halves of it, and on several phrasings for as long, and score each."""
    from benchmarks.real_models.models import model_folder

    def table(name: str, rows: Sequence[tuple[str, str]]) -> Path:
        return write_table(folder / f"{name}{suffix}", rows)

    taught = [(fact.questions[0], fact.answer) for fact in facts]
    asked = [*taught, *((fact.reworded, fact.answer) for fact in facts)]
    whole, everything = table("faq", taught), table("asked", asked)
    cases: dict[str, tuple[list[Path], tuple[str, ...]]] = {
        "shared": ([whole, whole], ()),
        "own_data": ([table(f"half{n}", taught[n::2]) for n in range(2)], ("--own-data",)),
    }
    if phrasings:
        varied = table("varied", [(q, f.answer) for f in facts for q in f.questions[:_PHRASINGS]])
        cases["phrasings"] = (
            [varied, varied],
            ("--passes", str(math.ceil(FACT_PASSES / _PHRASINGS))),
        )
    questions = [question for question, _ in asked]
    scored = {}
    base = ("--model", str(model_folder(model)), "--lora", "16")
    # A run is scored while the next one starts. `transformers` cannot load two models at once.
    with ThreadPoolExecutor(1) as evaluator, ThreadPoolExecutor(1) as scorer:
        for name, (datasets, options) in cases.items():
            click.echo(f"training: {name}", err=True)
            tuned = tune(folder / name, datasets, *base, *options)
            verdicts = evaluator.submit(tuned.verdicts, everything)
            scored[name] = scorer.submit(_score, tuned, facts, questions, verdicts)
    return {name: run.result() for name, run in scored.items()}


def _score(
    tuned: Tuned, facts: Sequence[Fact], questions: Sequence[str], verdicts: Future[dict[str, Any]]
) -> dict[str, Any]:
    """Ask the taught and then the reworded questions, and compare with `murmura eval`."""
    from benchmarks.answers.scoring import Scorer

    right = Scorer(tuned.export).right([*facts, *facts], questions)
    rows = verdicts.result()
    disputed = [rows[q] for q, r in zip(questions, right, strict=True) if rows[q]["right"] != r]
    return {
        "facts": len(facts),
        "right": sum(right[: len(facts)]),
        "right_reworded": sum(right[len(facts) :]),
        "disagreements": len(disputed),
        "disputed_rows": disputed,
        "status_answers": tuned.status["answers"],
        "steps": tuned.status["steps"],
        "took_best": tuned.took_best,
        "seconds": round(tuned.seconds),
    }


def summary(runs: Mapping[str, Mapping[str, Any]]) -> dict[str, float]:
    """Return the shares. `eval_disagreement` is the worst run's, on taught and reworded questions."""
    shares = {}
    for name, run in runs.items():
        shares[f"right_{name}"] = run["right"] / run["facts"]
        shares[f"reworded_{name}"] = run["right_reworded"] / run["facts"]
    shares["eval_disagreement"] = max(r["disagreements"] / (2 * r["facts"]) for r in runs.values())
    return {key: round(share, 4) for key, share in shares.items()}


def broken_bounds(result: Mapping[str, float]) -> list[str]:
    return outside(result, AT_LEAST, AT_MOST)


if __name__ == "__main__":
    main()
