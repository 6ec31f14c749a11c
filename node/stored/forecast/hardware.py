"""The machines that a forecast is for: their speed, their link and their memory."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.gpu_memory import gpu_products
from murmura.node.modes import info_of
from murmura.node.stored.forecast.cards import Card, card_named
from murmura.node.stored.forecast.gpu_passes import (
    float32_slowdown,
    microbatch_seconds,
    stage_slowdown,
)
from murmura.node.stored.forecast.memory import Memory, forecasts
from murmura.node.stored.forecast.streaming import slowed_by_streaming
from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import Transformer
from murmura.protocols.shown import figure_text
from murmura.swarm.runtime.hosting.speedups import suits_cpu_bfloat16
from murmura.swarm.runtime.planning.estimates import (
    ASSUMED_MEMBERS,
    ASSUMED_UPLOAD_BYTES_S,
    MemberSpeed,
)
from murmura.swarm.runtime.planning.sample_cost import token_flops, work_tokens
from murmura.swarm.whole_model.forecast import trained_numbers

FLOPS_PER_CORE: Final = 2e10
"""Typical float32 training throughput per core; measured from 1.2e10 to 6e10."""
GPU_FLOPS: Final = 3e13
"""Assumed for a recent consumer GPU."""
_TYPICAL: Final = Card("typical GPU", 24, GPU_FLOPS / 1e12)

# These three fit CPU steps of models with 2 to 32 layers and widths of 32 to 224, on one core.
_LAYER_S: Final = 0.003
"""Dispatching a layer's operations in one step. Neither more cores nor a GPU shorten it."""
_UPDATE_FLOPS: Final = 200
"""The optimizer's time per trained parameter, as the arithmetic that takes equally long."""
_EFFICIENT_WIDTH: Final = 64
"""Narrower matrices are limited by memory traffic, so they take as long as those of this width."""
_BFLOAT16_SPEEDUP: Final = 1.4
"""Of a CPU's training. It is fitted to `benchmarks.job` with AVX-512, at width 576."""


@dataclass(frozen=True, slots=True)
class FlopRate:
    """A stated or assumed speed of arithmetic, which applies to any transformer."""

    flops: tuple[float, ...]
    """Per second: of each stage's machine, or one value for all."""
    name: str
    """Describes the machines, in the plural."""
    has_overhead: bool = False
    """Whether the costs besides arithmetic are added. A sustained speed includes them."""
    one: str = "one such machine"
    """Describes one of the machines."""
    is_cpu: bool = False
    card: Card | None = None
    """The GPU, if launches and memory traffic are added to its arithmetic."""
    has_bfloat16: bool = False
    """It is a CPU with faster products than `flops` says, for the runs that can use them."""

    @classmethod
    def stated(cls, tflops: Sequence[float]) -> FlopRate:
        speeds = ", ".join(f"{each:g}" for each in tflops)
        one = f"one machine at {statistics.fmean(tflops):g} TFLOP/s"
        return cls(tuple(1e12 * each for each in tflops), f"machines of {speeds} TFLOP/s", one=one)

    @classmethod
    def of_cpu(cls, cores: int) -> FlopRate:
        flops = (cores * FLOPS_PER_CORE,)
        one = "this machine's CPU"
        return cls(flops, "CPUs like this one", has_overhead=True, one=one, is_cpu=True)

    @classmethod
    def of_gpu(cls, card: Card | None = None) -> FlopRate:
        if card is None:
            name = f"GPUs of {GPU_FLOPS / 1e12:g} TFLOP/s"
            return cls((GPU_FLOPS,), name, one="a typical GPU (an assumed speed)", card=_TYPICAL)
        one = f"one {card.name} (an estimated speed)"
        return cls(
            (1e12 * card.tflops,), f"{card.name} GPUs", has_overhead=True, one=one, card=card
        )

    @classmethod
    def of_node(cls, config: NodeConfig, cores: int) -> FlopRate:
        """Return the speed of a node's slowest GPU, or else of this many cores."""
        gpus = (cls.of_gpu(card_named(name)) for name in gpu_products(config.device))
        return min(gpus, key=lambda gpu: gpu.flops, default=cls.of_cpu(cores))

    def combined(self, devices: int) -> FlopRate:
        """Return the speed of a member whose devices divide each batch. CPUs share their cores."""
        if devices == 1 or self.is_cpu:
            return self
        gpus = f"{devices} {self.name}"
        flops = (devices * self.flops[0],)
        return replace(
            self, flops=flops, name=f"machines with {gpus}", one=f"this machine's {gpus}"
        )

    def overhead_s(
        self, *, layers: int, trained_parameters: int, model: Transformer | None = None
    ) -> float:
        """Return the part of a step's time that does not depend on the batch."""
        update_s = trained_parameters * _UPDATE_FLOPS / self.flops[0]
        if self.card and model:
            return microbatch_seconds(self.card, model) + update_s
        return layers * _LAYER_S + update_s if self.has_overhead else 0.0

    def slowdown(self, *, width: int) -> float:
        """Return how many times longer a sample takes than its arithmetic suggests."""
        return max(1.0, _EFFICIENT_WIDTH / width) if self.has_overhead else 1.0

    def speed(self, run: RunSpec, upload_bytes_s: float) -> MemberSpeed:
        """Return a member's speed on a run. Without a stage for each machine, their mean counts."""
        if (model := run.model.transformer) is None:
            raise ConfigError(
                "the computation of this run's model is unknown",
                "`murmura plan RUN_FILE` without a stated speed benchmarks this machine",
            )
        staged = bool(info_of(run.mode).stages(run))
        tokens = work_tokens(run, staged=staged)
        mean = statistics.fmean(self.flops)
        sample_s = tokens * token_flops(model) / mean * self.slowdown(width=model.width)
        if self.card:
            sample_s *= float32_slowdown(self.card, run)
        has_speedups = run.mode != "moe"
        if self.has_bfloat16 and has_speedups and suits_cpu_bfloat16(run, staged=staged):
            sample_s /= _BFLOAT16_SPEEDUP
        overhead_s = self.overhead_s(
            layers=model.layers, trained_parameters=trained_numbers(run), model=model
        )
        whole_s = sample_s + overhead_s / run.training.batch
        if staged and self.card:
            whole_s = _staged_sample_seconds(self.card, run, model, sample_s)
        rates = part_rates(run, 1 / whole_s)
        if len(rates) == len(self.flops):
            rates = tuple(rate * own / mean for rate, own in zip(rates, self.flops, strict=True))
        return MemberSpeed(sample_s, overhead_s, upload_bytes_s, rates)


@dataclass(frozen=True, slots=True)
class SampleRate:
    """A measured or stated speed on one run's model and batch size."""

    samples_per_second: float
    """With the whole model."""
    parts_by_mode: Mapping[str, tuple[float, ...]] = field(default_factory=dict)
    """The samples per second on each part, for the modes that were measured."""
    overhead_share: float = 0.0
    """The share of a step's time that does not depend on the batch."""

    @property
    def name(self) -> str:
        return f"machines of {figure_text(self.samples_per_second)} samples/s"

    def speed(self, run: RunSpec, upload_bytes_s: float) -> MemberSpeed:
        """Return a member's speed on the run, or on its equivalent in another mode."""
        rates = self.parts_by_mode.get(run.mode) or part_rates(run, self.samples_per_second)
        mean_s = 1 / self.samples_per_second
        overhead_s = self.overhead_share * mean_s * run.training.batch
        return MemberSpeed((1 - self.overhead_share) * mean_s, overhead_s, upload_bytes_s, rates)


@dataclass(frozen=True, slots=True)
class Hardware:
    """What is known or assumed about the members of a run."""

    compute: FlopRate | SampleRate
    stated_upload_bytes_s: float = 0.0
    """0 assumes a home link."""
    memory: tuple[Memory, ...] = ()
    """Of each stage's machine, or one value for all; empty if it is unknown."""

    @classmethod
    def of_node(cls, config: NodeConfig) -> Hardware:
        """Assume members like this node, from its settings and without a benchmark."""
        compute = FlopRate.of_node(config, config.compute_threads)
        return cls(compute, (config.upload_mbit_s or 0.0) * 1e6 / 8)

    @property
    def upload_bytes_s(self) -> float:
        return self.stated_upload_bytes_s or ASSUMED_UPLOAD_BYTES_S

    @property
    def link(self) -> str:
        """The link in words."""
        return f"{self.upload_bytes_s * 8 / 1e6:g} Mbit/s of upload"

    def speed(self, run: RunSpec) -> MemberSpeed:
        """Return a member's speed on a run. Raises ConfigError if the model's cost is unknown."""
        speed = self.compute.speed(run, self.upload_bytes_s)
        card = self.compute.card if isinstance(self.compute, FlopRate) else None
        return slowed_by_streaming(speed, run, card, self.memory) if card else speed

    def alone_samples_per_second(self, run: RunSpec) -> float:
        """Return one machine's throughput with the whole model."""
        return run.training.batch / self.speed(run).step_s(run.training.batch)


def expected_members(run: RunSpec, stated: int = 0) -> int:
    """Return how many members to forecast: as stated, as the run says, or else the usual number."""
    known = max(stated, sized_for(run), info_of(run.mode).nodes_to_start(run))
    return known if known > 1 else ASSUMED_MEMBERS


def sized_for(run: RunSpec) -> int:
    """Return the members that a run expects without waiting for them; 0 if it does not say."""
    return getattr(run.table, "expected_peers", 0)


def part_rates(run: RunSpec, samples_per_second: float) -> tuple[float, ...]:
    """Derive each part's speed from that of the whole model, by its share of the computation."""
    sizes = info_of(run.mode).part_costs(run) or [part.parameters for part in forecasts(run)]
    sizes = sizes or [1] * max(1, info_of(run.mode).stages(run))
    return tuple(samples_per_second * sum(sizes) / size for size in sizes)


def _staged_sample_seconds(
    card: Card, run: RunSpec, model: Transformer, arithmetic_s: float
) -> float:
    """Return a sample's time in all stages. Their optimizer steps run on the CPU."""
    passes_s = getattr(run.table, "microbatches", 1) * microbatch_seconds(card, model)
    update_s = trained_numbers(run) * _UPDATE_FLOPS / FLOPS_PER_CORE
    return arithmetic_s * stage_slowdown(card, run) + (passes_s + update_s) / run.training.batch
