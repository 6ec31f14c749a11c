"""Compares a trace with the product's forecast, and extends a stage's trace to its whole job."""

from __future__ import annotations

from typing import Final

from benchmarks.gpu_cost.groups import LINK_BYTES_S
from benchmarks.gpu_cost.jobs import usable_memory
from benchmarks.gpu_cost.steps import Figures
from murmura.node.stored.forecast.cards import card_named
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.node.stored.forecast.job import job_seconds
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import HuggingFaceSpec
from murmura.swarm.inputs.models.footprint import trained_parameters
from murmura.swarm.pipeline.planning.timing import step_time
from murmura.swarm.pipeline.transfer.shapes import stage_cut
from testkit.devices.costs import Card

_UPDATED_PER_S: Final = 1e8
"""The parameters that a stage's AdamW updates on one slow core."""


def forecast_ratio(run: RunSpec, card: Card, traced: Figures) -> float:
    """Return the time that `murmura plan` expects for the traced rows, relative to the trace's."""
    compute = FlopRate.of_gpu(card_named(card.name))
    speed = Hardware(compute, LINK_BYTES_S, (usable_memory(card),)).speed(run)
    rows = traced["rows"]
    seconds = rows / speed.part_rates[1] if run.mode == "pipeline" else speed.step_s(rows)
    return float(round(1e3 * seconds / traced["ms"], 2))


def pipeline_hours(run: RunSpec, traced: Figures) -> Figures:
    """Assume that every stage is like the traced one, that downloads are as slow as uploads, and that no audit delays the end."""
    stages = pipeline_of(run).stages
    model = run.model.require(HuggingFaceSpec)
    step = step_time(run, stages, [1e3 * traced["rows"] / traced["ms"]] * stages, LINK_BYTES_S)
    steps = run.training.steps
    training_s = steps * step.seconds
    job_s = job_seconds(run, training_s, stages, Hardware(FlopRate.of_gpu()))
    parts_s = {
        "download": 2 * model.parameters / stages / LINK_BYTES_S,
        "passes_and_transfers": training_s,
        "optimizer": steps * trained_parameters(model, stage_cut(run, 1)) / _UPDATED_PER_S,
        "loading_scoring_and_export": job_s - training_s,
    }
    parts_s["total"] = sum(parts_s.values())
    hours = {name: round(seconds / 3600, 2) for name, seconds in parts_s.items()}
    return {**hours, "samples": steps * run.training.batch, "step_limited_by": step.limit}
