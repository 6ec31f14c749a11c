"""Decides whether a host's signed results are those of its stage."""

from __future__ import annotations

import logging
import math
import operator
from collections.abc import Sequence
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.pipeline.audits.messages import Outcome, Slot
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.audits.replay import Results, StageReplay
from murmura.swarm.pipeline.audits.rounding import Bfloat16Rounding
from murmura.swarm.pipeline.audits.traces import Evidence
from murmura.swarm.pipeline.checks.comparison import Tolerance, deviation
from murmura.swarm.pipeline.transfer.boundary import Boundary
from murmura.swarm.pipeline.transfer.shapes import has_length, input_spec, output_spec, target_spec
from murmura.swarm.runtime.tensors.wire import tensor_untrusted

log = logging.getLogger(__name__)

_SAMPLE_FAR: Final = 0.25
_ROUNDING_FACTOR: Final = 2.0
"""Another device's rounding may have this many times the effect of the auditor's own."""
_CODING_FACTOR: Final = 1.1
"""Coding a tensor that differs only by rounding may cause this many times the error."""
_PRECISE_SHARE: Final = 0.25
"""A parameter gradient with less than this share of bfloat16's error shows a more precise host."""


def verdict_untrusted(replay: StageReplay, boundary: Boundary, evidence: Evidence) -> Outcome:
    """Return `passed`, `failed` or `unclear`. Blocks, and raises as `replay` or RemoteProtocolError.

    Some microbatches amplify rounding, such as those with a loss near zero. Before a host fails, the
    stage is therefore computed again in bfloat16, and the tolerance grows by the difference. It
    grows less for a host whose parameter gradient shows that it computes more precisely.
    """
    x, feedback, claimed = _decode_untrusted(replay.run, boundary, evidence)
    tolerance = Tolerance.of(replay.run)
    limits = tolerance.far, tolerance.far, _SAMPLE_FAR
    exact = replay.compute(x, feedback)
    errors = _deviations(claimed, exact, tolerance)
    if all(error <= limit for error, limit in zip(errors, limits, strict=True)):
        return "passed"
    with Bfloat16Rounding():  # type: ignore[no-untyped-call]
        rounded = replay.compute(x, feedback)
    own = (_deviations(_as_received(each, boundary), exact, tolerance) for each in (exact, rounded))
    coded = list(map(max, *own))
    rounding = _deviations(rounded, exact, tolerance)
    log.info(
        "audited results differ (output/input gradient/parameter gradient): errors=%s rounding=%s",
        _shown(errors),
        _shown(coded),
    )
    factor = _ROUNDING_FACTOR * _rounding_share(error=errors[-1], effect=rounding[-1])
    margins = _CODING_FACTOR, _CODING_FACTOR, 1.0  # the sample is sent exactly
    allowed = map(max, limits, map(operator.mul, margins, coded))
    is_wrong = any(
        error > math.hypot(limit, factor * effect)
        for error, limit, effect in zip(errors, allowed, rounding, strict=True)
    )
    return "failed" if is_wrong else "unclear"


def _as_received(results: Results, boundary: Boundary) -> Results:
    output, gradient = (
        None if result is None else boundary.as_received(result)
        for result in (results.output, results.gradient)
    )
    return Results(output, gradient, results.sample)


def _rounding_share(*, error: float, effect: float) -> float:
    """Return how much of bfloat16's rounding a host may have, judged by its parameter gradient."""
    precise = _PRECISE_SHARE * effect
    return error / precise if error < precise else 1.0


def _shown(deviations: Sequence[float]) -> str:
    return "/".join(f"{value:.2f}" for value in deviations)


def _deviations(found: Results, exact: Results, tolerance: Tolerance) -> list[float]:
    pairs = (found.output, exact.output), (found.gradient, exact.gradient)
    passed_on = [
        0.0 if one is None or other is None else deviation(one, other, tolerance.far_tokens)
        for one, other in pairs
    ]
    sample = found.sample
    if sample.shape != exact.sample.shape:  # the host has accumulated nothing
        sample = torch.zeros_like(exact.sample)
    return [*passed_on, deviation(sample[None], exact.sample[None], 0.0)]


def _decode_untrusted(
    run: RunSpec, boundary: Boundary, evidence: Evidence
) -> tuple[Tensor, Tensor, Results]:
    """Return the input, the feedback and the host's results."""
    stage = evidence.trace.subject.stage
    length = evidence.trace.length
    sent = evidence.tensors["sample"]
    if not has_length(run, length) or len(sent) != 1:
        raise RemoteProtocolError("the trace is not that of a microbatch of this run")

    def decode(slot: Slot, spec: TensorSpec, what: str = "") -> Tensor:
        return boundary.unpack_untrusted(evidence.tensors[slot], spec, what or slot)

    sample = tensor_untrusted(sent[0], TensorSpec("float32", sent[0].spec.shape[:1]), "sample")
    before = input_spec(run, stage, 1, length)
    gradient = decode("gradient", before) if stage else None
    if stage == pipeline_of(run).stages - 1:
        output = None
        feedback = decode("feedback", target_spec(run, 1, length), "targets")
    else:
        after = output_spec(run, stage, 1, length)
        output = decode("output", after)
        feedback = decode("feedback", after)
    return decode("input", before), feedback, Results(output, gradient, sample)
