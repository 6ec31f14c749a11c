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


def load(run: RunSpec, nodes: int) -> StepLoad:
    """Return what a local step asks of so many nodes."""
    spec = run.settings(CollectiveSpec)
    per_average = trained_numbers(run) * sum(_BYTES_PER_NUMBER[spec.codec])
    sent = per_average * (nodes - 1) / nodes / spec.local_steps
    samples = nodes * run.training.batch
    if spec.overlap_steps or nodes == 1:
        return StepLoad(samples=samples, sent_bytes=sent)
    gathers_s = spec.gather_floor_s * spec.fragments / spec.local_steps
    return StepLoad(samples=samples, waited_bytes=sent, waited_s=gathers_s)
