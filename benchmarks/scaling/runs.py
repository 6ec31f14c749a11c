"""The run files that are compared. All derive from the one that `murmura new` writes."""

from __future__ import annotations

import sysconfig
from dataclasses import replace
from pathlib import Path
from typing import Final

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import AdamWSpec, RunSpec
from testkit.virtual.runs import new_file

SHAKESPEARE: Final = Path(__file__).resolve().parents[3] / "shared/data/shakespeare.txt"
PYTHON_SOURCE: Final = Path(sysconfig.get_path("stdlib"), "[a-h]*.py")
SMALL: Final = {"layers": 2, "width": 64, "heads": 2, "evaluation_samples": 416}
LARGER: Final = {"layers": 3, "width": 128, "heads": 4, "evaluation_samples": 416}
_LORA_MODEL: Final = "distilbert/distilgpt2"
_LORA_TOKENS: Final = 384 * 32


def lora_file(data: Path) -> str:
    """Return the file of a short LoRA run. Downloads its base model."""
    from murmura.swarm.inputs.huggingface.hub import download

    choices = {"model": str(download(_LORA_MODEL)), "rank": 16, "context": 32}
    return new_file(data, {"evaluation_samples": 64}, tokens=_LORA_TOKENS, **choices)


def single(run: RunSpec, *, batch: int, lr: float, length: float) -> RunSpec:
    """Return the run with another batch size and rate, and `length` times its samples."""
    steps = max(1, round(length * run.training.steps * run.training.batch / batch))
    warmup = round(run.optimizer.warmup_steps * steps / run.training.steps)
    return replace(
        run,
        training=replace(run.training, batch=batch, steps=steps, tokens=0, evaluate_every=1),
        optimizer=replace(run.optimizer, lr=lr, warmup_steps=warmup),
        table=replace(run.table, codec="e3m0"),  # unused by one machine
    )


def earlier_defaults(run: RunSpec) -> RunSpec:
    """Return the same work with the settings that `murmura new` wrote at commit bafd2b1."""
    run = single(run, batch=16, lr=3e-3, length=1.0)
    optimizer = AdamWSpec(lr=3e-3, warmup_steps=min(100, run.training.steps // 10))
    return replace(run, optimizer=optimizer, table=CollectiveSpec(local_steps=30))
