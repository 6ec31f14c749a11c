"""Choose how to train a model so that it fits in memory, giving up as little quality as possible."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal, Protocol

from murmura.node.commands.create.adapters import covering, reason_for_all_weights
from murmura.node.commands.create.choices import DEFAULT_RANK, Choices
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.findings import Dataset, Findings
from murmura.node.commands.create.pretraining import lean_obstacle
from murmura.node.commands.create.streamed import model_seconds, streaming_batch
from murmura.node.errors import ConfigError
from murmura.node.stored.forecast.memory import (
    Memory,
    assigned,
    describe_need,
    forecasts,
    least_need,
)
from murmura.node.stored.forecast.streaming import must_stream
from murmura.protocols.learning.notes import Say, Topic
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.run.traits import Feature, modes_with
from murmura.swarm.inputs.models.cut import Cut, even_layers, layers_for_memory, layers_for_speed
from murmura.swarm.mode_info import Forecast
from murmura.swarm.pipeline.planning.forecast import forecast_of
from murmura.swarm.pipeline.transfer.shapes import stage_cut
from murmura.swarm.runtime.planning.tables import Commented

_STAGES_MAX: Final = 64
_FAR_FASTER: Final = 1.4
"""A host whose memory barely holds its streamed stage must take tiny microbatches."""
_UNEVEN_GAIN_MAX: Final = 1.1
"""Moving layers between stages hardly changes the memory that they need together."""


class Model(Protocol):
    """What fitting needs of a `ModelFolder`."""

    def spec_for(self, choices: Choices, context: int) -> HuggingFaceSpec: ...

    def with_source(self, draft: Draft, layers: tuple[int, ...], say: Say) -> Draft: ...


class NeedsStagesError(ConfigError):
    """Raised only with `Choices.chooses_stages`."""

    def __init__(self, stages: int) -> None:
        super().__init__(f"the model needs {stages} machines")
        self.stages = stages


def fitted_draft(choices: Choices, found: Findings, model: Model, say: Say) -> Draft:
    """Return the draft with the best setup that fits in memory. Raises ConfigError, DataError."""

    @functools.cache
    def draft_of(setup: Setup, batch: int) -> Draft:
        tried = replace(setup.applied_to(choices), batch=choices.batch or batch)
        spec = covering(model.spec_for(tried, found.data.context), found.data)
        return draft_run(tried, replace(found, model=spec), setup.layers)

    def run_of(setup: Setup, batch: int = 0) -> RunSpec:
        return draft_of(setup, batch).run()

    def best_draft(setup: Setup) -> Draft:
        batch = streaming_batch(functools.partial(run_of, setup), setup.applied_to(choices), found)
        return draft_of(setup, batch)

    @functools.cache
    def seconds_of(setup: Setup) -> float:
        baseline = run_of(replace(setup, stages=0, layers=()))
        return model_seconds(best_draft(setup).run(), baseline, choices, found)

    obstacle = lean_obstacle(choices, found)
    if obstacle and choices.expert_bits == 16:
        raise ConfigError(f"`murmura new PATH --expert-bits 16` is impossible: {obstacle}")
    machines = choices.hardware(found.machine).memory
    fitter = Fitter(
        run_of=run_of,
        machines=machines,
        pretrained=found.has_weights and not choices.has_remote_experts,
        may_split=not (choices.has_remote_experts or choices.expert_bits == 16)
        and bool(modes_with(Feature.NEW, Feature.SPLIT_MODEL, choices.data_feature)),
        speeds=choices.unequal_speeds,
        skips_8_bits=bool(machines[0].gpu_bytes) and found.machine.has_bitsandbytes,
        takes_lean_experts=not obstacle,
        is_limited=not (choices.memory or machines[0].gpu_bytes) and found.machine.has_memory_limit,
    )
    wanted = Setup.of(choices)
    if found.model and found.model.nf4_parameters:
        wanted = replace(wanted, rank=wanted.rank or DEFAULT_RANK)
    is_open = choices.chooses_stages and not (choices.stages or choices.mode or choices.expect)
    if is_open and (stages := fitter.stages_needed(wanted, choices.members, seconds_of)):
        raise NeedsStagesError(stages)
    preferred = _preferred(wanted, fitter, found.data, say)
    setup = fitter.choose(preferred, say)
    if setup.base_bits == 4 and not found.machine.has_bitsandbytes:
        from murmura.swarm.inputs.huggingface.quantization import bitsandbytes  # loads torch

        bitsandbytes()  # raises, and says how to install it
    draft = best_draft(setup)
    if preferred != wanted and fitter.fits(replace(wanted, all_weights=True)):
        draft = _merged(draft, "(`murmura new PATH --all-weights` tunes it directly)", say)
    elif setup.rank and found.data.has_new_stop_token and not choices.experts:
        reason = (
            "that stops at the new end-of-turn token; peft would take the base model's stop tokens"
            " (`murmura export PATH --no-merged` writes the adapters)"
        )
        draft = _merged(draft, reason, say)
    if setup.stages and found.has_weights:
        return model.with_source(draft, setup.layers, say)
    return draft


def _merged(draft: Draft, remark: str, say: Say) -> Draft:
    say(Topic.MODEL.summary(f"The trained adapters are merged into a whole model {remark}"))
    merged = Commented(True, "exports are whole models, with the adapters merged in")
    return draft.with_keys("model", {"merged": merged})


def _preferred(wanted: Setup, fitter: Fitter, data: Dataset, say: Say) -> Setup:
    """Take adapters if the user leaves that open, and the model is split or needs no more."""
    if not (fitter.pretrained and wanted.is_open):
        return wanted
    adapters = replace(wanted, rank=DEFAULT_RANK)
    if wanted.stages > 1:
        say(
            Topic.MODEL.detail(
                f"A split model gets adapters of rank {DEFAULT_RANK}, which members can copy often"
            )
        )
        return adapters
    reason = reason_for_all_weights(fitter.run_of(adapters).model.require(HuggingFaceSpec), data)
    if not reason:
        say(Topic.MODEL.detail(f"Adapters of rank {DEFAULT_RANK} suffice for this data"))
        return adapters
    say(Topic.MODEL.detail(f"All weights are trained if they fit, because {reason}"))
    return wanted


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """The options that decide a run's memory. None leaves the full precision."""

    all_weights: bool = False
    rank: int = 0
    base_bits: Literal[4, 8, 16, 32] | None = None
    optimizer_bits: Literal[8, 32] | None = None
    expert_bits: Literal[16, 32] | None = None
    stages: int = 0
    layers: tuple[int, ...] = ()

    @classmethod
    def of(cls, choices: Choices) -> Setup:
        return cls(
            all_weights=choices.all_weights,
            rank=choices.rank,
            base_bits=choices.base_bits,
            optimizer_bits=choices.optimizer_bits,
            expert_bits=choices.expert_bits,
            stages=choices.stages,
        )

    def applied_to(self, choices: Choices) -> Choices:
        return replace(
            choices,
            rank=self.rank,
            base_bits=self.base_bits,
            optimizer_bits=self.optimizer_bits,
            expert_bits=self.expert_bits,
            stages=self.stages,
            mode="pipeline" if self.stages else choices.mode,
        )

    @property
    def is_open(self) -> bool:
        """Whether it leaves the choice between adapters and all weights open."""
        return not (self.all_weights or self.rank or self.optimizer_bits)

    @property
    def flags(self) -> str:
        values = {
            "--lora": self.rank,
            "--base-bits": self.base_bits,
            "--optimizer-bits": self.optimizer_bits,
            "--expert-bits": self.expert_bits,
            "--stages": self.stages,
        }
        words = [f"{flag} {value}" for flag, value in values.items() if value]
        return " ".join(["--all-weights", *words] if self.all_weights else words)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Holding:
    """A way for a machine to hold its part."""

    part: Callable[[Forecast], Forecast]
    scarce_bytes: Callable[[Memory], int]
    """Selects the kind of memory that limits a stage's layers."""


_RESIDENT: Final = _Holding(
    part=Forecast.resident, scarce_bytes=lambda memory: memory.gpu_bytes or memory.host_bytes
)
_STREAMED: Final = _Holding(part=lambda part: part, scarce_bytes=lambda memory: memory.host_bytes)


@dataclass(frozen=True, slots=True)
class Fitter:
    """Searches for a setup.

    Args:
      run_of: returns the run that a setup gives.
      machines: one per stage, or one that stands for all.
      pretrained: the model has weights, so that adapters are an option.
      speeds: of each stage's machine; empty if they are equal.
      skips_8_bits: on a GPU, 8-bit frozen weights are several times as slow as 4-bit ones.
      takes_lean_experts: without stages, 16-bit experts are an option.
      holding: whether a setup also fits if its frozen layers are streamed.
      is_limited: the machine has more memory than the node's own setting allows.
    """

    run_of: Callable[[Setup], RunSpec]
    machines: Sequence[Memory]
    pretrained: bool
    may_split: bool = True
    speeds: Sequence[float] = ()
    skips_8_bits: bool = False
    takes_lean_experts: bool = False
    holding: _Holding = _RESIDENT
    is_limited: bool = False

    def choose(self, wanted: Setup, say: Say) -> Setup:
        """Return the best setup that fits and keeps the user's choices. Raises ConfigError."""
        chosen = self._best(wanted)
        if chosen is None:
            *_, smallest = setups = list(self._cheaper(wanted))
            smallest = next((each for each in setups if each.expert_bits == 16), smallest)
            shortfall = replace(self, holding=_STREAMED)._shortfall(smallest)
            raise ConfigError(shortfall, self._alternatives(wanted))
        if chosen.flags != wanted.flags:
            say(
                Topic.MEMORY.detail(
                    f"Memory: {self._shortfall(wanted)}, so the run uses {chosen.flags}"
                )
            )
            say(Topic.MEMORY.detail(f"  Otherwise, {self._alternatives(wanted, besides=chosen)}"))
            outcome = "It needs the least memory" if self._streams(chosen) else "It fits in memory"
            say(Topic.MEMORY.summary(f"{outcome} with {chosen.flags}"))
        run = self.run_of(chosen)
        parts = forecasts(run)
        if parts and parts[0].stage is None:  # any further parts are held beside the first
            parts = parts[:1]
        for part, machine in assigned(parts, self.machines):
            say(Topic.MEMORY.detail(f"Memory: {part.name} {describe_need(run, part, machine)}"))
        return chosen

    def fits(self, wanted: Setup) -> bool:
        """Tell whether any setup fits that keeps these choices."""
        return self._best(wanted) is not None

    def _best(self, wanted: Setup) -> Setup | None:
        """Streaming costs more time than fewer bits cost quality, so it comes last."""
        *_, smallest = setups = list(self._cheaper(wanted))
        return self._first(iter(setups)) or replace(self, holding=_STREAMED)._placed(smallest)

    def stages_needed(
        self, wanted: Setup, members: int, seconds_of: Callable[[Setup], float]
    ) -> int:
        """Return the stages for a model that no one machine holds without streaming, else 0.

        Stated `members` each get a stage if that ends sooner than streaming. Otherwise there are as
        few machines as possible, unless one more would be far faster.
        """
        if not self.may_split or self._first(self._cheaper(wanted)):
            return 0
        whole = self._best(wanted)
        if whole and members <= 1:
            return 0
        wanted = replace(wanted, rank=whole.rank) if whole else wanted
        counts = (n for n in range(2, self._stages_max(wanted) + 1) if members in (0, n))
        splits = filter(None, (self._best(replace(wanted, stages=n)) for n in counts))
        if (split := next(splits, None)) is None or (
            whole and seconds_of(whole) <= seconds_of(split)
        ):
            return 0
        while self._streams(split) and (longer := next(splits, None)):
            if seconds_of(split) < _FAR_FASTER * seconds_of(longer):
                break
            split = longer
        return split.stages

    def _streams(self, setup: Setup) -> bool:
        return must_stream(self.run_of(setup), self.machines)

    def _stages_max(self, setup: Setup) -> int:
        return min(self.run_of(setup).model.require(HuggingFaceSpec).layers, _STAGES_MAX)

    def _cheaper(self, setup: Setup) -> Iterator[Setup]:
        """Yield the setup, then ever smaller ones that only fill in what it leaves open."""
        yield setup
        if setup.expert_bits == 16:
            return
        may_be_lean = self.takes_lean_experts and not (setup.expert_bits or setup.stages)
        if not setup.rank:
            if may_be_lean:  # unlike 8-bit moments, they keep Muon
                yield replace(setup, expert_bits=16)
            yield replace(setup, optimizer_bits=setup.optimizer_bits or 8)
            if not (setup.is_open and self.pretrained):
                return
            yield (setup := replace(setup, rank=DEFAULT_RANK))
        if setup.base_bits is None:
            yield replace(setup, base_bits=16)
            if not self.skips_8_bits:
                yield replace(setup, base_bits=8)
            yield replace(setup, base_bits=4)

    def _first(self, setups: Iterator[Setup]) -> Setup | None:
        return next(filter(None, map(self._placed, setups)), None)

    def _placed(self, setup: Setup) -> Setup | None:
        """Return the setup with its layers assigned to stages, or None if it does not fit."""
        run = self.run_of(setup)
        model = run.model.require(HuggingFaceSpec)
        if self.speeds:
            return self._placed_by_speed(setup, run)
        if self._holds(run):  # even stages are the fastest
            return replace(setup, layers=even_layers(model, setup.stages))
        if not setup.stages:
            return None
        machines = itertools.islice(itertools.cycle(self.machines), setup.stages)
        sizes = [self.holding.scarce_bytes(machine) for machine in machines]
        if sum(
            self._cost(run, stage_cut(run, n)) for n in range(setup.stages)
        ) > _UNEVEN_GAIN_MAX * sum(sizes):
            return None
        cost = functools.cache(functools.partial(self._cost, run))  # layers are all alike
        try:
            layers = layers_for_memory(
                model.layers, sizes, lambda cut: cost(replace(cut, layers=range(len(cut.layers))))
            )
        except ValueError:
            return None
        placed = replace(setup, layers=layers)
        return placed if self._holds(self.run_of(placed)) else None

    def _placed_by_speed(self, setup: Setup, run: RunSpec) -> Setup | None:
        def fits(stage: int, cut: Cut) -> bool:
            machine = self.machines[stage % len(self.machines)]
            return self._holds_part(run, forecast_of(run, cut), machine)

        try:
            layers = layers_for_speed(run.model.require(HuggingFaceSpec), self.speeds, fits)
        except ValueError:
            return None
        return replace(setup, layers=layers)

    def _cost(self, run: RunSpec, cut: Cut) -> int:
        part = self.holding.part(forecast_of(run, cut))
        return self.holding.scarce_bytes(least_need(run, part, self.machines[0]))

    def _holds(self, run: RunSpec) -> bool:
        pairs = assigned(forecasts(run), self.machines)
        return all(self._holds_part(run, part, machine) for part, machine in pairs)

    def _holds_part(self, run: RunSpec, part: Forecast, machine: Memory) -> bool:
        return machine.holds(least_need(run, self.holding.part(part), machine))

    def _shortfall(self, setup: Setup) -> str:
        run = self.run_of(setup)
        parts = [self.holding.part(part) for part in forecasts(run)]
        return next(
            f"{'with ' + setup.flags if setup.flags else 'to train all parameters'},"
            f" {part.name} {describe_need(run, part, machine)}"
            for part, machine in assigned(parts, self.machines)
            if not machine.holds(least_need(run, part, machine))
        )

    def _alternatives(self, wanted: Setup, besides: Setup | None = None) -> str:
        free = Setup(rank=min(wanted.rank, DEFAULT_RANK), stages=wanted.stages)
        found = [None if besides else self._best(free)]
        if self.may_split and len(self.machines) == 1 and not self.speeds:
            counts = range(max(2, wanted.stages + 1), self._stages_max(wanted) + 1)
            found.append(self._first(replace(wanted, stages=count) for count in counts))
            if besides is None and not found[0] and (self.pretrained or not found[1]):
                setups = (self._best(replace(free, stages=count)) for count in counts)
                found.append(next(filter(None, setups), None))
        flags = dict.fromkeys(setup.flags for setup in found if setup)
        commands = "".join(f"`murmura new PATH --model MODEL {each}`, or " for each in flags)
        larger = "`murmura new PATH --model MODEL --memory SIZE`"
        if self.machines[0].gpu_bytes:
            larger = "`murmura new PATH --model MODEL --gpu-memory SIZE --memory SIZE`"
        advice = f"use {commands}{larger} for a larger machine"
        if self.is_limited:
            advice = f"use {commands}a higher limit: `murmura train DATA --memory-max-mb MB`"
        if self.pretrained:
            return advice
        return advice.replace("murmura new PATH --model MODEL", "murmura new PATH")
