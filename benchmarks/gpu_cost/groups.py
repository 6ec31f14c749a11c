"""Extends one machine's trace to a group on home links, with the product's forecasts of each mode."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from benchmarks.gpu_cost.steps import Figures
from murmura.node.modes import info_of
from murmura.node.stored.forecast.cards import card_named
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.node.stored.forecast.job import download_seconds
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.planning.timing import step_time
from murmura.swarm.runtime.planning.sample_cost import mean_tokens
from testkit.devices.costs import Card

LINK_BYTES_S: Final = 20e6 / 8
MEMBERS: Final = 4


def in_group(run: RunSpec, card: Card, traced: Figures) -> Figures:
    """Return the speed of `MEMBERS` such machines, or of one for each stage.

    `useful_tokens_s` is what one machine would need to reach the same loss in the same time.
    """
    hardware = Hardware(FlopRate.of_gpu(card_named(card.name)), LINK_BYTES_S)
    samples_s = 1e3 * traced["rows"] / traced["ms"]
    if run.mode == "pipeline":
        machines = pipeline_of(run).stages
        step = step_time(run, machines, [samples_s] * machines, LINK_BYTES_S)
        tokens_s = run.training.batch * mean_tokens(run) / step.seconds
        useful_tokens_s = step.efficiency * tokens_s
    else:
        machines = MEMBERS
        speed = hardware.speed(run)
        factor = traced["ms"] / 1e3 / speed.step_s(traced["rows"])
        speed = replace(
            speed, sample_s=factor * speed.sample_s, overhead_s=factor * speed.overhead_s
        )
        best_method = info_of(run.mode).best_method
        assert best_method is not None
        scaling = best_method(run, machines, speed).forecast
        tokens_s = scaling.samples_per_second * mean_tokens(run)
        useful_tokens_s = scaling.speedup * samples_s * mean_tokens(run)
    return {
        "machines": machines,
        "tokens_s": round(tokens_s, 1),
        "useful_tokens_s": round(useful_tokens_s, 1),
        "download_hours": round(download_seconds(run, hardware) / 3600, 2),
    }
