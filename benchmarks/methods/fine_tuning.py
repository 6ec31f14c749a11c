"""The methods at equal tokens when four peers fine-tune a pretrained model with LoRA."""

from __future__ import annotations

from concurrent.futures import Executor
from pathlib import Path
from typing import Any, Final

from benchmarks.methods.comparison import METHODS
from benchmarks.methods.trial import Tuning, train
from benchmarks.scaling.runs import lora_file
from testkit.virtual.runs import parsed

_PEERS: Final = 4


def figures(pool: Executor, data: Path) -> tuple[dict[str, Any], dict[str, bool]]:
    """No method is tuned: each runs with the settings that a user gets. There are no bounds."""
    run = parsed(lora_file(data))
    trials = {method: pool.submit(train, run, method, None, Tuning(), _PEERS) for method in METHODS}
    outcomes = {method: trial.result() for method, trial in trials.items()}
    rows = {
        method: {"loss": outcome.loss, "rounds": outcome.rounds, "bytes_up": outcome.bytes_up}
        for method, outcome in outcomes.items()
    }
    return {"fine_tuning": rows}, {}
