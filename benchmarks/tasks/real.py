"""Published rows: `murmura train` without a training option, then TRL on the same core."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

import torch.nn.functional as F
from torch import Tensor

from benchmarks.bounds import Record
from benchmarks.finetune.data import Example
from benchmarks.finetune.scoring import answer_loss
from benchmarks.job.ours import TIMEOUT_S, on_core
from benchmarks.job.tuning import time_trl
from benchmarks.loopback import LOCAL, USUAL
from benchmarks.tasks import published, trl_dpo
from benchmarks.tasks.preferences import log_probabilities
from benchmarks.tasks.rows import Row, Rows, write_rows
from benchmarks.tasks.scoring import example, scores
from murmura.node.errors import NodeError
from murmura.node.machine.control.local import MURMURA
from murmura.node.stored.runs import stored_runs
from murmura.protocols.run import ExamplesSpec
from murmura.swarm.inputs.model_files.folder import ADAPTER_CONFIG
from murmura.swarm.runtime.hosting.device import cpu_has_bfloat16

AT_MOST: Final = {"step_to_plain": 1.2 if cpu_has_bfloat16() else 1.0}
AT_LEAST: Final = {
    "default_speed_to_trl": 2.0 if cpu_has_bfloat16() else 2.4,
    "label_accuracy_ratio": 0.98,
    "instruction_gain_ratio": 0.97,
}
RECORDS: Final = {"default_speed_to_trl": Record(1.44, noise=0.14)}
_ROWS: Final = "rows.jsonl"


class TrlSettings(NamedTuple):
    """The best of the sweeps in benchmarks/README.md, for TRL's default of three passes."""

    rate: float
    batch: int


_TRL: Final = {"label": TrlSettings(2e-3, 4), "instruction": TrlSettings(4e-4, 8)}
_TRL_MICROBATCH: Final = 4
"""Without padding, which is faster on a CPU than padded microbatches of any size."""


def labels(data: Path, folder: Path, base: Path, seed: int) -> dict[str, float]:
    rows = published.intents(data, seed)
    found = _train_both("label", folder, base, rows, _label)
    test = list(map(_label, rows.test))
    ours, theirs = (
        float(scores(model, test, adapters).is_greedy.float().mean())
        for model, adapters in _results(folder, base)
    )
    return found | {
        "label_accuracy_ratio": gain_ratio(0.0, ours, theirs),
        "label_accuracy": ours,
        "label_trl_accuracy": theirs,
    }


def instructions(data: Path, folder: Path, base: Path, seed: int) -> dict[str, float]:
    rows = published.instructions(data, seed)
    found = _train_both("instruction", folder, base, rows, _instruction)
    test = list(map(_instruction, rows.test))
    untuned, ours, theirs = (
        answer_loss(model, test, adapters)
        for model, adapters in ((base, None), *_results(folder, base))
    )
    return found | {
        "instruction_gain_ratio": gain_ratio(-untuned, -ours, -theirs),
        "instruction_untuned_loss": untuned,
        "instruction_loss": ours,
        "instruction_trl_loss": theirs,
    }


def preferences(data: Path, folder: Path, base: Path, seed: int) -> dict[str, float]:
    """TRL has our settings and training rows. Nothing here has a bound."""
    rows = published.pairs(data, seed)
    train(folder, base, rows, "--epochs", "1")  # the default for a whole dataset
    (run,) = (stored.spec for stored in stored_runs(folder / "state"))
    assert run is not None
    located = replace(run.data.require(ExamplesSpec), pattern=str(folder / _ROWS))
    trl_dpo.train(replace(run, data=located), rows.training, folder / "trl")
    untuned = log_probabilities(base, rows.test, None)
    found = {"dpo_rate": run.optimizer.lr, "dpo_test_pairs": len(rows.test)}
    for name, (model, adapters) in zip(("dpo", "dpo_trl"), _results(folder, base), strict=True):
        rise = log_probabilities(model, rows.test, adapters) - untuned
        found |= {f"{name}_{k}": v for k, v in _dpo_figures(rise, run.training.beta).items()}
    return found


def gain_ratio(untuned: float, ours: float, theirs: float) -> float:
    """Compare scores of which higher ones are better."""
    if not theirs > untuned:
        raise ValueError(f"TRL has learned nothing: its score went from {untuned} to {theirs}")
    return (ours - untuned) / (theirs - untuned)


def lowest_speed(found: Mapping[str, float]) -> dict[str, float]:
    speeds = [value for key, value in found.items() if key.endswith("_speed_to_trl")]
    return {"default_speed_to_trl": min(speeds)} if speeds else {}


def _label(row: Row) -> Example:
    return example(row["text"], row["category"])


def _instruction(row: Row) -> Example:
    return example("\n\n".join(filter(None, (row["instruction"], row["input"]))), row["output"])


def _dpo_figures(rise: Tensor, beta: float) -> dict[str, float]:
    chosen, rejected = rise
    return {
        "loss": -float(F.logsigmoid(beta * (chosen - rejected)).mean()),
        "improved": float((chosen > rejected).float().mean()),
        "chosen_rise": float(chosen.mean()),
    }


def _train_both(
    name: str, folder: Path, base: Path, rows: Rows, convert: Callable[[Row], Example]
) -> dict[str, float]:
    """TRL trains on every row, and spends no time on validation."""
    trl = _TRL[name]
    job = {
        "training": list(map(convert, rows.training)),
        "validation": [],
        "lora": {"r": 16, "lora_alpha": 32},
        "settings": {
            "num_train_epochs": 3,
            "learning_rate": trl.rate,
            "per_device_train_batch_size": _TRL_MICROBATCH,
            "gradient_accumulation_steps": trl.batch // _TRL_MICROBATCH,
            "padding_free": True,
            "max_length": None,
        },
    }
    ours_s = train(folder, base, rows)
    trl_s = time_trl(folder / "trl", base, job, core=0)
    return {
        f"{name}_speed_to_trl": trl_s / ours_s,
        f"{name}_seconds": ours_s,
        f"{name}_trl_seconds": trl_s,
        f"{name}_trl_rate": trl.rate,
        f"{name}_trl_batch": trl.batch,
    }


def train(folder: Path, base: Path, rows: Rows, *options: str) -> float:
    """Return the seconds from the start of the command to its exit. Raises NodeError."""
    file = write_rows(folder / _ROWS, rows.training)
    places = ("-o", folder / "ours", "--state-dir", folder / "state")
    command: list[str | Path]
    command = [*on_core(0), *MURMURA, "train", file, "--model", base, *places, *LOCAL, *USUAL]
    began_s = time.monotonic()
    with (log := folder / "train.log").open("w") as out:
        done = subprocess.run(
            [*command, *options],
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=out,
            timeout=TIMEOUT_S,
            check=False,
        )
    if done.returncode:
        raise NodeError("`murmura train` failed", log.read_text())
    return time.monotonic() - began_s


def _results(folder: Path, base: Path) -> list[tuple[Path, Path | None]]:
    """Return the model and any adapters that each trainer has saved, ours first."""
    saved = (folder / "ours", folder / "trl")
    return [(base, path) if (path / ADAPTER_CONFIG).exists() else (path, None) for path in saved]
