"""The batch size of a pipeline, on which `murmura new` and `murmura plan` must agree."""

from __future__ import annotations

from typing import Final

_MICROBATCHES_PER_HOST: Final = 16
"""Stages then idle for about a sixteenth of a step while the pipeline fills and drains."""
_MICROBATCHES_MAX: Final = 128
STEPS_MIN: Final = 200
"""A batch grows for speed only while the run keeps this many steps."""


def filling_batch(hosts: int, samples: float) -> int:
    """Return the batch that keeps all stages busy, as far as fine-tuning has steps to spare."""
    return int(min(_MICROBATCHES_PER_HOST * hosts, samples / STEPS_MIN, _MICROBATCHES_MAX))
