"""What streaming frozen layers costs a GPU's speed. Pure arithmetic."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from murmura.node.stored.forecast.cards import Card
from murmura.node.stored.forecast.memory import Memory, assigned, forecasts, least_need, streams
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.inputs.models.residency import Residency, Speeds
from murmura.swarm.mode_info import Forecast
from murmura.swarm.runtime.planning.estimates import MemberSpeed

_PRODUCT_SPEEDUP: Final = 2.2
"""Of a large product, over the card's speed in a whole step."""


def must_stream(run: RunSpec, memory: Sequence[Memory]) -> bool:
    """Tell whether any part is streamed. `memory` has a value for each part, or one for all."""
    return any(streams(run, part, each) for part, each in assigned(forecasts(run), memory))


def slowed_by_streaming(
    speed: MemberSpeed, run: RunSpec, card: Card, memory: Sequence[Memory]
) -> MemberSpeed:
    """Slow down a speed that assumes resident layers."""
    if not must_stream(run, memory):
        return speed
    parts = forecasts(run)
    factors = [_slowdown(run, part, card, each) for part, each in assigned(parts, memory)]
    rates = tuple(rate / factor for rate, factor in zip(speed.part_rates, factors, strict=True))
    if parts[0].stage is not None:
        return replace(speed, part_rates=rates)
    sample_s, overhead_s = factors[0] * speed.sample_s, factors[0] * speed.overhead_s
    return replace(speed, sample_s=sample_s, overhead_s=overhead_s, part_rates=rates)


def _slowdown(run: RunSpec, part: Forecast, card: Card, memory: Memory) -> float:
    """Return the cost of the bus and of smaller microbatches. A card's speed includes recomputation."""
    if not (memory.gpu_bytes and streams(run, part, memory) and (model := run.model.transformer)):
        return 1.0
    if part.stage is None:
        residency = Residency.of_whole(run, model, is_mixed=card.products != "float32")
    else:
        cut = Cut(range(part.layers), part.stage == 0, part.is_last_stage)
        residency = Residency.of_stage(
            run, model, cut, part.microbatch_samples, is_mixed=card.products == "bfloat16"
        )
    speeds = Speeds(_PRODUCT_SPEEDUP * 1e12 * card.tflops, 1e9 * card.gb_s)
    spare_bytes = max(0, memory.host_bytes - least_need(run, part, memory).host_bytes) // 2
    streamed = residency.streamed_layers(memory.gpu_bytes, spare_bytes)
    seconds = residency.token_seconds(
        streamed, residency.budget(streamed, memory.gpu_bytes), speeds
    )
    tokens = residency.full_tokens
    return max(1.0, seconds * tokens / residency.seconds(tokens, 0, 0, speeds))
