"""LoRA fine-tuning on one daemon, compared with TRL: `python -m benchmarks.finetune --json --data DIR`.

Both make one pass over the same examples with the same hyperparameters, at the same time and on
one core each. docs/results.md describes the method. Needs the extras `huggingface` and `benchmarks`.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.affinity import allowed_cores, pin
from benchmarks.bounds import Record, judge_all, print_report
from benchmarks.finetune.data import Example, copy_rows
from murmura.swarm.runtime.hosting.threads import load_torch

TRAIN_ROWS: Final = 128
TEST_ROWS: Final = 48
RANK: Final = 16
AT_LEAST: Final = {"gain_ratio_to_trl": 0.97, "speed_ratio_to_trl": 1.35}
RECORDS: Final = {
    "gain_ratio_to_trl": Record(1.0, noise=0.02),
    "speed_ratio_to_trl": Record(1.22, noise=0.24),
}
_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option(
    "--data",
    type=click.Path(path_type=Path),
    required=True,
    help="A directory with GSM8K's train.jsonl and test.jsonl.",
)
@click.option(
    "--model",
    default=_MODEL,
    show_default=True,
    help="A chat model: a Hugging Face Hub name or a directory.",
)
def main(*, as_json: bool, data: Path, model: str) -> None:
    """Measure, print, and exit 1 if a figure has regressed."""
    # A unix socket needs a short path, and TRL logs to standard output.
    with tempfile.TemporaryDirectory(prefix="murmura-") as name, redirect_stdout(sys.stderr):
        folder = Path(name)
        train = copy_rows(data / "train.jsonl", folder / "data", TRAIN_ROWS)
        test = copy_rows(data / "test.jsonl", folder / "data", TEST_ROWS)
        result = compare(folder, model, train, test)
    verdict = judge_all(result, AT_LEAST, {}, RECORDS if model == _MODEL else {})
    versions = {package: version(package) for package in ("torch", "transformers", "peft", "trl")}
    sys.exit(print_report(result | {"versions": versions}, verdict))


def compare(folder: Path, model: str, train: list[Example], test: list[Example]) -> dict[str, Any]:
    """Train and score both. The daemon reads the examples from `data` in the folder."""
    cores = allowed_cores()
    if len(cores) < 2:
        raise click.ClickException("this benchmark needs two cores")
    load_torch(1)
    from benchmarks.finetune import ours, theirs
    from benchmarks.finetune.scoring import answer_loss
    from benchmarks.real_models.models import model_folder
    from benchmarks.real_models.nodes import write_run
    from murmura.node.stored.run_file.reading import read_run_file

    base = model_folder(model)
    run_file = folder / "run.toml"
    write_run(run_file, str(folder / "data"), base, {"evaluate_every": 0}, rank=RANK, passes=1)
    run = read_run_file(run_file)
    if run.training.steps * run.training.batch != len(train):
        raise click.ClickException(f"the run is not exactly one pass over {len(train)} examples")

    with _pinned(cores[0]):
        speeds = theirs.sweep(run, train, folder / "sweep")
        microbatch = max(speeds, key=lambda size: speeds[size])
        with ours.start_daemon(folder / "node", run_file, cores[1]) as daemon:
            trainer = theirs.build_trainer(run, train, microbatch, folder / "trl")
            daemon.wait_ready()
            their_seconds = theirs.timed_train(trainer)
            trainer.save_model()
            our_seconds = ours.finish(daemon, folder / "murmura")

    load_torch(len(cores))
    untuned = answer_loss(base, test)
    our_loss, their_loss = (answer_loss(base, test, folder / side) for side in ("murmura", "trl"))
    if not their_loss < untuned:
        raise click.ClickException(f"TRL's test loss did not fall: {untuned} to {their_loss}")
    return {
        "gain_ratio_to_trl": round((untuned - our_loss) / (untuned - their_loss), 4),
        "speed_ratio_to_trl": round(their_seconds / our_seconds, 3),
        "untuned_test_loss": round(untuned, 4),
        "murmura": _metrics(our_loss, our_seconds, len(train)),
        "trl": {
            **_metrics(their_loss, their_seconds, len(train)),
            "loss_type": theirs.LOSS_TYPE,
            "microbatch": microbatch,
            "sweep_examples_per_second": {size: round(speeds[size], 3) for size in speeds},
        },
        "model": model,
        "train_examples": len(train),
        "test_examples": len(test),
        "steps": run.training.steps,
    }


def _metrics(loss: float, seconds: float, examples: int) -> dict[str, float]:
    return {
        "test_loss": round(loss, 4),
        "training_seconds": round(seconds, 2),
        "examples_per_second": round(examples / seconds, 3),
    }


@contextmanager
def _pinned(core: int) -> Iterator[None]:
    before = allowed_cores()
    pin({core})
    try:
        yield
    finally:
        pin(before)


if __name__ == "__main__":
    main()
