"""`murmura new --upload`: the outer method for a new run on slow links."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from murmura.node.modes import info_of
from murmura.node.run.new import FLOPS_PER_CORE
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import duration
from murmura.swarm.mode_info import Machine
from murmura.swarm.models import footprint
from murmura.swarm.whole_model.forecast import trained_numbers

_NODES: Final = 4


def method_key(
    run: RunSpec,
    upload_bytes_s: float,
    *,
    cores: int,
    sample_tokens: float,
    say: Callable[[str], None],
) -> str:
    """Return the line for the `[collective]` table; empty for the default method."""
    best_method = info_of(run.mode).best_method
    assert best_method is not None
    assert isinstance(run.model, footprint.Transformer)
    parameters = footprint.parameters_of(run.model, footprint.whole(run.model))
    flops = sample_tokens * (4 * parameters + 2 * trained_numbers(run))
    machine = Machine(flops / (cores * FLOPS_PER_CORE), 0.0, upload_bytes_s)
    method, forecast = best_method(run, _NODES, machine)
    if forecast.active_nodes == 1:
        say("Warning: on this link, one machine finishes so short a run sooner than several")
    else:
        say(
            f"Method: {method}; {_NODES} CPUs like this one would average about every"
            f" {duration(max(1.0, forecast.round_seconds))} (`murmura plan` measures it)"
        )
    comment = f"# for {upload_bytes_s * 8 / 1e6:g} Mbit/s of upload; replaces the codec"
    return "" if method == "diloco" else f'method = "{method}"       {comment}\n'
