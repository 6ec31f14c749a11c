"""What a step asks of peers that average now and then. No torch here."""

from __future__ import annotations

from typing import Final

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import StepLoad
from murmura.swarm.whole_model.forecast import trained_numbers

_BYTES_PER_NUMBER: Final = {
    "float32": (4.0, 4.0), "float16": (2.0, 2.0), "bfloat16": (2.0, 2.0), "int8": (1.0, 1.0), "e3m0": (0.5, 1.0),
}  # fmt: skip
"""To the peer that adds it up, and of the mean from there."""
_ROUND_HOPS: Final = 7
"""Messages in sequence: Join, Form, Agree, Begin, the parts, their means, and Have."""


def round_bytes(run: RunSpec, nodes: int) -> float:
    """Return what each of so many nodes uploads to average the whole model once."""
    per_parameter = sum(_BYTES_PER_NUMBER[run.settings(CollectiveSpec).codec])
    return trained_numbers(run) * per_parameter * (nodes - 1) / nodes


def link_seconds(run: RunSpec, nodes: int, upload_bytes_s: float, latency_s: float = 0.05) -> float:
    """Return how long that takes on links with this one-way latency."""
    hops = _ROUND_HOPS if nodes > 1 else 0
    return round_bytes(run, nodes) / upload_bytes_s + hops * latency_s


def load(run: RunSpec, nodes: int) -> StepLoad:
    """Return what a local step asks of so many nodes."""
    spec = run.settings(CollectiveSpec)
    sent = round_bytes(run, nodes) / spec.local_steps
    samples = nodes * run.training.batch
    if spec.overlap_steps or nodes == 1:
        return StepLoad(samples=samples, sent_bytes=sent)
    gathers_s = spec.gather_floor_s * spec.fragments / spec.local_steps
    return StepLoad(samples=samples, waited_bytes=sent, waited_s=gathers_s)
