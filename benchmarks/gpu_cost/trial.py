"""One job on each card, from `murmura new` to its figures."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final

from benchmarks.gpu_cost.baseline import fastest_trl
from benchmarks.gpu_cost.groups import in_group
from benchmarks.gpu_cost.jobs import JOBS, chosen_run, write_job
from benchmarks.gpu_cost.steps import Figures, middle_stage, whole_model
from benchmarks.gpu_cost.whole_job import forecast_ratio, pipeline_hours
from testkit.devices.costs import CARDS

_COMPARED: Final = ("lora", "qlora")


def traces(job: str, cards: Sequence[str]) -> dict[str, Figures]:
    with tempfile.TemporaryDirectory() as folder, redirect_stdout(sys.stderr):
        write_job(JOBS[job], Path(folder))
        return {
            card: _trace(job, card, Path(folder))
            for card in cards
            if JOBS[job].only_card in ("", card)
        }


def _trace(job: str, card_name: str, folder: Path) -> Figures:
    card = CARDS[card_name]
    try:
        run = chosen_run(JOBS[job], card, folder)
    except ValueError as error:
        return {"refused": str(error)}
    if run.mode == "pipeline":
        found = middle_stage(run, card, folder)
        found["hours"] = pipeline_hours(run, found)
    else:
        found, rows = whole_model(run, card, folder, infers=job in _COMPARED)
        if job in _COMPARED and card_name == "4090":
            found["trl"] = fastest_trl(run, rows, card)
    if JOBS[job].only_card:
        found["group"] = in_group(run, card, found)
    return found | {"forecast_ratio": forecast_ratio(run, card, found)}
