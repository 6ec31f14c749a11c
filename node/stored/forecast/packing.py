"""Chooses how many rows a pipeline on GPUs packs into each microbatch.

Every microbatch reads all weights and launches all kernels, so larger ones waste less of a card.
But fewer of them leave stages and links idle for longer.
"""

from __future__ import annotations

from murmura.node.modes import info_of
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.node.stored.forecast.memory import assigned, forecasts, least_need
from murmura.node.stored.forecast.plan import estimate
from murmura.protocols.run import RunSpec


def with_best_packing(run: RunSpec, hardware: Hardware, nodes: int) -> RunSpec:
    """Return the run with the fastest microbatches that fit in memory."""
    table = info_of(run.mode).default_table
    has_card = isinstance(hardware.compute, FlopRate) and hardware.compute.card is not None
    if table is None or table.packings is None or not has_card:
        return run

    def seconds(other: RunSpec) -> float:
        return estimate(other, hardware, nodes).seconds

    fitting = (each for each in table.packings(run) if _fits(each, hardware))
    best = min(fitting, key=seconds, default=run)
    # The forecast omits what even a single pair saves: its padding, and one copy of its prompt.
    return best if run.objective.reads_pairs or seconds(best) < seconds(run) else run


def _fits(run: RunSpec, hardware: Hardware) -> bool:
    pairs = assigned(forecasts(run), hardware.memory)
    return all(machine.holds(least_need(run, part, machine)) for part, machine in pairs)
