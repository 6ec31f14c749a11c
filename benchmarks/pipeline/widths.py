"""The square-cube law: a model twice as wide computes four times as much for each number that its stages send each other.

Three daemons whose lines take 200 Mbit/s. What is predicted is arithmetic, from what this machine multiplies a second at one width.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from murmura.node.machine.control.local import LocalNode
from testkit.processes.pipeline_nodes import (
    RUN,
    USUAL,
    counted_in,
    counted_per_second,
    start,
    write_run,
)

MEASURED_S: Final = {256: 30.0, 512: 30.0, 1024: 45.0, 2048: 120.0}
"""By width."""
LINE_MBIT_S: Final = 200
_LINE: Final = LINE_MBIT_S * 1e6 / 8
_STAGES: Final = 3
_LAYERS: Final = 6
_CONTEXT: Final = 128
_TOKENS: Final = 2 * _CONTEXT
"""Of a microbatch: a large one of the widest model takes longer than a call may."""
_SENDS: Final = 2
"""The stage in the middle sends a microbatch's activations forwards, and their gradient back: nobody sends more."""
_KNOWN: Final = 512
"""The width from which the others are predicted."""
_START_S: Final = 300.0


def measured(folder: Path, widths: Sequence[int] = ()) -> dict[str, Any]:
    """Return a line for each width."""
    rates = {}
    for width in widths or MEASURED_S:
        run = write_run(folder / f"{width}.toml", RUN, width=width, stages=_STAGES, batch=48)
        rates[width] = _rate(folder / str(width), run, MEASURED_S[width])
    known = _KNOWN if _KNOWN in rates else next(iter(rates))
    per_second = rates[known][0] * _operations(known)
    return {
        str(width): _line(width, _operations(width) / per_second, *rates[width]) for width in rates
    }


def _line(width: int, computes_s: float, rate: float, sent: float) -> dict[str, float]:
    """Compare what was measured with what is to be expected.

    Args:
      computes_s: for a microbatch.
      rate: microbatches a second.
      sent: bytes a second.
    """
    sends_s = _SENDS * _TOKENS * width * 4 / _LINE
    return {
        "microbatch_seconds": round(1 / rate, 3),
        "microbatch_seconds_predicted": round(max(computes_s, sends_s), 3),
        "line_share": round(sent / _LINE, 3),
        "line_share_predicted": round(min(1.0, sends_s / computes_s), 3),
    }


def _operations(width: int) -> int:
    """Count what a token takes, forwards and backwards: six for each number of the layers, and the attention."""
    return _LAYERS * (6 * 12 * width**2 + 12 * _CONTEXT * width)


def _rate(folder: Path, run: Path, seconds: float) -> tuple[float, float]:
    """Return the microbatches a second, and the bytes a second that the busiest of the three sends."""
    flags = (*USUAL, "--no-checkpoints", "--upload-mbit-s", str(LINE_MBIT_S))
    with ExitStack() as stack:
        nodes = start(stack, folder, run, _STAGES, flags=flags)
        for node in nodes:
            node.wait_until(lambda status: counted_in(status) > 1, _START_S)
        before = [_sent(node) for node in nodes]
        began_s = time.monotonic()
        rate = counted_per_second(nodes, seconds)
        sent = max(_sent(node) - was for node, was in zip(nodes, before, strict=True))
        return rate, sent / (time.monotonic() - began_s)


def _sent(node: LocalNode) -> int:
    return int(node.ask("status")["network"]["sent_bytes"])
