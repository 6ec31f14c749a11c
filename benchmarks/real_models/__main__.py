"""Compare real daemons with one process on a published model. Takes up to 15 minutes on two cores.

`pipeline` compares three stages with the same batches in one process. `collective` trains the whole
model on two nodes, and `adapters` does the same with LoRA.

The text is Murmura's own source, which is newer than the model. `murmura plan` forecasts the same
runs. Exits with 1 if a bound is exceeded.
"""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.bounds import Verdict, judge_all, print_report
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.hosting.threads import load_torch
from murmura.swarm.runtime.system.calls import usable_cores

TEXT: Final = Path(__file__).resolve().parents[2] / "swarm"
CASES: Final = ("pipeline", "collective", "adapters")
STAGES: Final = 3
RANK: Final = 16
CONTEXT: Final = 64
BATCH: Final = 24
OWN_BATCH: Final = 8
"""Of each node that has the whole model."""
_EVALUATION: Final = {"evaluate_every": 0, "evaluation_samples": 16}
AT_MOST: Final = {"loss_difference": 1e-3, "parameter_difference": 1e-4}
AT_LEAST: Final = {"throughput_ratio_to_one_process": 0.85}


@click.command(help=__doc__)
@click.option("--json", "as_json", is_flag=True, help="Print JSON (the default).")
@click.option(
    "--model",
    default="HuggingFaceTB/SmolLM2-135M",
    show_default=True,
    help="A Hugging Face Hub name, a directory or a GGUF file.",
)
@click.option(
    "--layers", default=6, show_default=True, help="Keep the first N layers; 0 keeps all."
)
@click.option("--steps", default=12, show_default=True)
@click.option(
    "--only", type=click.Choice(CASES), multiple=True, help="Run only this case; may be repeated."
)
@click.option("--any-speed", is_flag=True, help="Check the results, but not the speed.")
def main(
    *, as_json: bool, model: str, layers: int, steps: int, only: tuple[str, ...], any_speed: bool
) -> None:
    """Measure, print, and exit 1 when a bound is broken."""
    load_torch(usable_cores())
    from benchmarks.real_models.models import model_folder, with_layers

    # A short path: a unix socket's has at most 107 bytes.
    with tempfile.TemporaryDirectory(prefix="murmura-") as name:
        folder = Path(name)
        whole = model_folder(model)
        trained = with_layers(whole, layers, folder / "model")
        text = folder / "text"  # as it is now, whoever works on it meanwhile
        shutil.copytree(TEXT, text, ignore=shutil.ignore_patterns("__pycache__"))
        result: dict[str, Any] = {}
        for case in only or CASES:
            place = folder / case
            place.mkdir()
            measure = pipeline if case == "pipeline" else collective
            result[case] = measure(
                place, trained, text, steps, rank=RANK if case == "adapters" else 0
            )
            print(f"{case}: {json.dumps(result[case])}", file=sys.stderr)
    verdict = verdict_on(result.get("pipeline", {}), any_speed=any_speed)
    sys.exit(print_report(result | {"steps": steps}, verdict))


def pipeline(folder: Path, model: Path, text: Path, steps: int, *, rank: int = 0) -> dict[str, Any]:
    """Train three stages in three daemons, then the same in this process, and compare."""
    from benchmarks.real_models.nodes import planned, train, write_run
    from murmura.node.stored.run_file.reading import read_run_file
    from murmura.swarm.inputs.huggingface.network import build_whole
    from murmura.swarm.pipeline.reference import (
        held_out_loss,
        parameter_difference,
        train_reference,
    )
    from murmura.swarm.pipeline.trainer.data import load_dataset

    values = {
        "steps": steps,
        "context": CONTEXT,
        "batch": BATCH,
        "microbatches": BATCH,
        **_EVALUATION,
    }
    run_file = write_run(folder / "run.toml", str(text), model, values, stages=STAGES)
    run = read_run_file(run_file)
    length = mean_length(run)
    tuned = folder / "tuned"
    nodes = train(folder, run_file, count=STAGES, step_tokens=BATCH * length, tuned=tuned)
    dataset = load_dataset(run)
    reference = train_reference(run, dataset)
    alone = reference.tokens_per_second * length / CONTEXT  # it counts full-length sequences
    found = build_whole(tuned, seed=0)
    loss = held_out_loss(found, run, dataset)
    wanted = reference.held_out[steps]
    parameters = {name: tensor.detach() for name, tensor in found.named_parameters()}
    return {
        "initial_loss": round(reference.held_out[0], 4),
        "held_out_loss": round(loss, 4),
        "loss_difference": abs(loss - wanted),
        "parameter_difference": parameter_difference(parameters, reference.parameters),
        "tokens_per_second": round(nodes.tokens_per_second, 1),
        "throughput_ratio_to_one_process": round(nodes.tokens_per_second / alone, 3),
        "join_seconds": round(nodes.join_seconds, 1),
        "memory_mb": nodes.memory_mb,
        "planned": planned(run_file, STAGES, length),
    }


def collective(
    folder: Path, model: Path, text: Path, steps: int, *, rank: int = 0
) -> dict[str, Any]:
    """Train the whole model on two nodes, which average once in the middle and once at the end."""
    from benchmarks.real_models.nodes import planned, train, write_run
    from murmura.node.stored.run_file.reading import read_run_file
    from murmura.swarm.inputs.huggingface.network import build_whole
    from murmura.swarm.training.learner.task import open_task

    local = max(1, steps // 2)
    values = {
        "steps": steps,
        "context": CONTEXT,
        "batch": OWN_BATCH,
        **_EVALUATION,
        "local_steps": local,
        "peers_to_start": 2,
    }
    run_file = write_run(folder / "run.toml", str(text), model, values, rank=rank)
    run = read_run_file(run_file)
    length = mean_length(run)
    step_tokens = 2 * OWN_BATCH * length
    tuned = folder / "tuned"
    nodes = train(folder, run_file, count=2, step_tokens=step_tokens, tuned=tuned, merged=rank > 0)
    task = open_task(run)
    sent = sum(section["bytes_exchanged"] for section in nodes.sections)
    return {
        "initial_loss": round(task.evaluate(task.build(run.seed)).loss, 4),
        "held_out_loss": round(task.evaluate(build_whole(tuned, seed=0)).loss, 4),
        "local_steps": local,
        "bytes_per_thousand_tokens": round(1000 * sent / (steps * step_tokens)),
        "tokens_per_second": round(nodes.tokens_per_second, 1),
        "join_seconds": round(nodes.join_seconds, 1),
        "memory_mb": nodes.memory_mb,
        "planned": planned(run_file, 2, length),
    }


def mean_length(run: RunSpec) -> float:
    """Return the mean number of tokens in a training sequence. The context is only their maximum."""
    from murmura.swarm.inputs.data.corpus.split import Corpus
    from murmura.swarm.inputs.kinds.opening import open_text

    corpus = open_text(run)
    assert isinstance(corpus, Corpus)
    return len(corpus.start) + float(corpus.training["length"].mean())


def verdict_on(pipeline: Mapping[str, Any], *, any_speed: bool) -> Verdict:
    """Only the pipeline has goals. Its figures are empty if it was not run."""
    if not pipeline:
        return Verdict(missed_goals=(), failures=())
    return judge_all(pipeline, {} if any_speed else AT_LEAST, AT_MOST)


if __name__ == "__main__":
    main()
