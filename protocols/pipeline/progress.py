"""The `progress` service, which lets deadlines follow slow work, and the limits on what it can extend.

Progress is a peer's own claim, so every extension is bounded by the size of the run. Releases without
this service neither grant nor get extensions.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import IdSet
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import Natural
from murmura.protocols.wire.untrusted import decode_untrusted

PROGRESS_SERVICE: Final = "progress"
RATE_MIN: Final = 16 * 1024
"""The lowest accepted rate, in bytes per second. Slower transfers time out."""
RECEIVING: Final = "receiving"
"""The reply to a `ProgressQuery` while the call waits for tensors from an adjacent stage."""
_PASSES: Final = 3
"""Passes over each layer: forward, recomputation and backward."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgressReport:
    """Member -> leader: my progress, sent while the next record is slow to arrive."""

    op: Literal["report"] = "report"
    index: Natural
    """The newest record that the member knows."""
    working: IdSet = b""
    """Microbatches that it has worked on since its last report."""
    reduced_bytes: Natural = 0
    """The total bytes received or hashed for the next record."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgressQuery:
    """Trainer -> member: is my call still queued or running, on a thread that advances? Refused if not."""

    op: Literal["query"] = "query"
    step: Natural
    microbatch: Natural


def progress_call_untrusted(data: Any) -> ProgressReport | ProgressQuery:
    """Validate and decode a call to the `progress` service. Raises RemoteProtocolError only."""
    if isinstance(data, dict) and data.get("op") == "query":
        return decode_untrusted(ProgressQuery, data)
    return decode_untrusted(ProgressReport, data)


def work_s_max(run: RunSpec) -> float:
    """Return how long a call or lease can be extended: `ceiling_s` for each layer pass of a stage's step."""
    pipeline = pipeline_of(run)
    layers = max(pipeline.layers, default=pipeline.model.layers / pipeline.stages) + 1
    return run.deadlines.ceiling_s * _PASSES * layers * pipeline.microbatches


def transfer_s(run: RunSpec) -> float:
    """Return how long one microbatch's activations take at the lowest accepted rate."""
    pipeline = pipeline_of(run)
    model = pipeline.model
    return (
        pipeline.sequences * pipeline.length_max * model.width * DTYPE_BYTES[model.dtype] / RATE_MIN
    )


def reduce_bytes_max(run: RunSpec) -> int:
    """Bound what a member can report: it receives a gradient at most twice, and hashes it once."""
    model = pipeline_of(run).model
    return 3 * model.trained_parameters_max * DTYPE_BYTES[model.dtype]
