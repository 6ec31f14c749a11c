"""Warns if another mode would train a new run several times as fast."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.findings import Findings
from murmura.node.modes import info_of
from murmura.node.stored.forecast.comparison import preferred
from murmura.node.stored.forecast.equivalents import in_other_modes, loses_experts
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.node.stored.forecast.plan import Plan, plan_for
from murmura.protocols.learning.notes import Note, Topic
from murmura.protocols.run import RunSpec

_SEVERAL: Final = 3.0
_SAVED_S_MIN: Final = 60.0
"""A shorter difference is not worth a warning."""


def faster_mode_warning(run: RunSpec, choices: Choices, found: Findings) -> Iterator[Note]:
    """Yield at most one line. With members' own data, the modes do not compare by speed alone."""
    if choices.own_data or info_of(run.mode).estimate is None:
        return
    nodes = choices.member_count(run)
    others = _alternatives(run, choices, nodes)
    for hardware in _likely_hardware(choices, found):
        own = plan_for(run, hardware, nodes)
        faster = {
            other.mode: other
            for other in others
            if _is_much_faster(plan_for(other, hardware, nodes, baseline=run), own)
        }
        if not faster:
            continue
        plans = (plan_for(other, hardware, nodes, baseline=run) for other in faster.values())
        if best := preferred([plan for plan in plans if plan.fits]):
            link = "" if choices.upload else " (assumed; see `murmura new PATH --upload RATE`)"
            dense = " (without experts)" if loses_experts(run) else ""
            limit = f" This run would be limited by {own.limit}." if own.limit else ""
            yield (
                Topic.MEMBERS.warning(
                    f"{best.mode} mode{dense} would fit, and be about {best.gain / own.gain:,.0f}"
                    f" times as fast on {nodes} {hardware.compute.name} with {hardware.link}{link}."
                    f"{limit} Use {_command(faster[best.mode])}"
                )
            )
            return


def _is_much_faster(other: Plan, own: Plan) -> bool:
    times = other.gain / own.gain
    return times >= _SEVERAL and own.seconds * (1 - 1 / times) >= _SAVED_S_MIN


def _alternatives(run: RunSpec, choices: Choices, nodes: int) -> list[RunSpec]:
    """Return those that `murmura new` can write, and that this many nodes can train."""
    stages_max = nodes if choices.has_model else 0
    runs = [other for other in in_other_modes(run, nodes) if isinstance(other, RunSpec)]
    return [other for other in runs[1:] if info_of(other.mode).stages(other) <= stages_max]


def _likely_hardware(choices: Choices, found: Findings) -> Iterator[Hardware]:
    """Yield the machines that members may have. A link limits GPUs first."""
    hardware = choices.hardware(found.machine)
    yield hardware
    if choices.has_model and choices.compute(found.machine).is_cpu:
        yield replace(hardware, compute=FlopRate.of_gpu())


def _command(run: RunSpec) -> str:
    if stages := info_of(run.mode).stages(run):
        return f"`murmura new PATH --stages {stages}`"
    return f"`murmura new PATH --mode {run.mode}`"
