"""Chooses how many frozen layers wait outside a GPU, and the microbatch that suits that. Torch-free.

A streamed layer crosses the bus once in each pass, while the layer before it computes. It frees
memory for a larger microbatch, whose arithmetic then hides the bus. Forecasts and nodes use the
same functions.
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass
from typing import Final

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import Transformer
from murmura.swarm.inputs.models import footprint
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.runtime.planning.sample_cost import work_tokens

SLOTS: Final = 2
"""The layer that computes, and the one that arrives."""
STAGE_CACHE_SHARE: Final = 0.75
"""What a stage's cached forward passes take of a GPU's room for activations."""
_BUS_BYTES_S: Final = 10e9
_WIDENED_BYTES: Final = 4
"""A quantized weight is written in 16 bits, and read again."""
_LAYER_LAUNCHES_S: Final = 0.001
"""The host's time to queue a layer's forward pass."""
_STEP_MARGIN: Final = 1.5
"""Few steps have more than this multiple of the mean tokens."""
_GAIN_MIN: Final = 1.25
"""A model that fits is streamed only for a gain that exceeds the error of the estimate."""
_TIE: Final = 1.02


@dataclass(frozen=True, slots=True)
class Speeds:
    """A GPU's sustained speeds per second. The defaults are those of a card of the middle range."""

    flops: float = 50e12
    memory_bytes: float = 500e9


TYPICAL: Final = Speeds()


def layer_bytes(model: Transformer) -> int:
    """Return what streaming one layer moves: its experts if it has any. 0 if nothing can be streamed."""
    if model.lora is None or footprint.layer_bits(model) > 16:
        return 0
    count = model.mixture.parameters // model.layers if model.mixture else model.layer_parameters
    return int(count * footprint.layer_bits(model) / 8)


def layer_source(*, on_gpu: bool) -> str:
    """Say where streamed layers wait."""
    return "host memory" if on_gpu else "the disk"


def bus_seconds(model: Transformer, streamed: int) -> float:
    """Return the least time of one pass that streams this many layers."""
    return streamed * layer_bytes(model) / _BUS_BYTES_S


@dataclass(frozen=True, slots=True, kw_only=True)
class Residency:
    """The memory and the time of a model's or a stage's passes on a GPU."""

    model: Transformer
    cut: Cut
    activations: footprint.Activations
    state_bytes: int
    """What the GPU holds beside the frozen weights and the activations."""
    longest_tokens: int
    """The longest input that cannot be divided."""
    full_tokens: int
    """A stage's mean microbatch. For a whole model, one that holds almost any step."""
    is_stage: bool = False

    @classmethod
    def of_whole(cls, run: RunSpec, model: Transformer, *, is_mixed: bool) -> Residency:
        cut = footprint.whole(model)
        state = 2 * footprint.trained_bytes(model, run.optimizer)
        longest = run.sample_tokens_max
        sample = min(longest, _STEP_MARGIN * work_tokens(run, staged=False))
        return cls(
            model=model,
            cut=cut,
            activations=_activations(model, cut, is_mixed=is_mixed),
            state_bytes=state + footprint.optimizer_bytes(model, run.optimizer),
            longest_tokens=longest,
            full_tokens=max(longest, int(sample * run.training.batch)),
        )

    @classmethod
    def of_stage(
        cls, run: RunSpec, model: Transformer, cut: Cut, samples: int, *, is_mixed: bool
    ) -> Residency:
        """The run sets the `samples` of a stage's microbatch, and its optimizer stays on the host."""
        return cls(
            model=model,
            cut=cut,
            activations=_activations(model, cut, is_mixed=is_mixed),
            state_bytes=3 * DTYPE_BYTES[model.dtype] * footprint.trained_parameters(model, cut),
            longest_tokens=samples * run.sample_tokens_max,
            full_tokens=math.ceil(samples * work_tokens(run, staged=True)),
            is_stage=True,
        )

    def streamed_layers(self, free_bytes: int, spare_bytes: int | None = None) -> int:
        """Return the fewest layers whose streaming is about as fast as any.

        Args:
          free_bytes: of the GPU, before anything is loaded.
          spare_bytes: the host memory for layers that could stay on the GPU; None sets no limit.
        """
        return _streamed_layers(self, free_bytes, spare_bytes)

    def budget(self, streamed: int, free_bytes: int) -> int:
        """Return the room for one pass's activations; `free_bytes` is as for `streamed_layers`."""
        left = self.left_bytes(streamed, free_bytes)
        room = footprint.gpu_activation_bytes(self.model, self.cut, left)
        has_cache = self.is_stage and not self.cut.is_last
        return int(room * (1 - has_cache * STAGE_CACHE_SHARE))

    def left_bytes(self, streamed: int, free_bytes: int) -> int:
        """Return what the weights and the state leave of a GPU. It may be negative."""
        saved = max(0, streamed - SLOTS) * layer_bytes(self.model)
        held = footprint.frozen_bytes(self.model, self.cut) + self.model.buffer_bytes
        return free_bytes - held - self.state_bytes + saved

    def microbatch_tokens(self, streamed: int, budget: int, speeds: Speeds = TYPICAL) -> int:
        """Return the faster of the largest microbatches with and without recomputation."""
        fitting = self.activations.tokens_within(budget), self.activations.recomputed_within(budget)
        sizes = (max(1, min(size, self.full_tokens)) for size in fitting)
        return min(sizes, key=lambda size: self.seconds(size, streamed, budget, speeds) / size)

    def token_seconds(self, streamed: int, budget: int, speeds: Speeds = TYPICAL) -> float:
        """Return the time per token of the best microbatch."""
        tokens = (
            self.full_tokens if self.is_stage else self.microbatch_tokens(streamed, budget, speeds)
        )
        return self.seconds(tokens, streamed, budget, speeds) / tokens

    def seconds(self, tokens: int, streamed: int, budget: int, speeds: Speeds = TYPICAL) -> float:
        """Return the time of a microbatch. Without weight gradients, both passes cost the same."""
        model, layers = self.model, len(self.cut.layers)
        bits = footprint.layer_bits(model)
        moved = layers * model.layer_parameters * (bits / 8 + _WIDENED_BYTES * (bits < 16))
        arithmetic = 2 * tokens * model.active_parameters * layers / model.layers
        forward_s = arithmetic / speeds.flops + moved / speeds.memory_bytes
        forward_s = max(forward_s, layers * _LAYER_LAUNCHES_S)
        recomputed = self.activations.savings(tokens, budget, on_cpu=False).recomputed_layers
        bus_s = bus_seconds(model, streamed)
        return max(bus_s, forward_s) + max(bus_s, forward_s * (1 + recomputed / layers))


def _activations(model: Transformer, cut: Cut, *, is_mixed: bool) -> footprint.Activations:
    activations = footprint.Activations.of(model, cut)
    return activations.in_mixed_precision() if is_mixed else activations


@functools.lru_cache(maxsize=1024)
def _streamed_layers(residency: Residency, free_bytes: int, spare_bytes: int | None) -> int:
    layers, size = len(residency.cut.layers), layer_bytes(residency.model)
    if not size or layers <= SLOTS:
        return 0
    least = residency.activations.size_within(residency.longest_tokens, 0)
    # A stage that can do without streaming is as fast as the pipeline's plan assumes.
    if residency.is_stage and residency.left_bytes(0, free_bytes) >= least:
        return 0
    counts = [0, *range(SLOTS + 1, layers + 1)]
    budgets = {count: residency.budget(count, free_bytes) for count in counts}
    fitting = [count for count, budget in budgets.items() if budget >= least] or [layers]
    most = layers if spare_bytes is None else fitting[0] + spare_bytes // size
    times = {n: residency.token_seconds(n, budgets[n]) for n in fitting if n <= most}
    fastest = min(times.values())
    fewest: int = min(n for n in times if times[n] <= fastest * (_TIE if n else _GAIN_MIN))
    return fewest
