"""The options of `murmura new`, which every step of creating a run receives."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Final, Literal

from murmura.node.commands.create.founder import FounderMachine
from murmura.node.commands.create.length import Length
from murmura.node.machine.host.config import NodeConfig, load
from murmura.node.stored.forecast.cards import card_named
from murmura.node.stored.forecast.hardware import FlopRate, Hardware, expected_members
from murmura.node.stored.forecast.stated import StatedMachines
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import AdaptersSpec, Ancestor, HuggingFaceSpec, LoraSpec
from murmura.protocols.run.training import Goal
from murmura.protocols.run.traits import Feature

DEFAULT_RANK: Final = 16
"""For a run that needs adapters, although the user has named no rank."""
EXPERT_RANK: Final = 16
DEFAULT_TOKENIZER: Final = "HuggingFaceTB/SmolLM2-135M"
NEW_TOKENIZER: Final = "new"
"""The value of `--tokenizer` that trains one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Parent:
    """The keys of `[model]` that a run takes from the tuning which it continues."""

    lineage: tuple[Ancestor, ...]
    lora: LoraSpec | None = None
    adapters: AdaptersSpec | None = None
    adapters_file: str = ""
    revision: str = ""
    foreign_tokenizer: Path | None = None
    """The adapters' directory, if another program has saved a chat template there."""

    def applied_to(self, model: HuggingFaceSpec) -> HuggingFaceSpec:
        return replace(
            model,
            lineage=self.lineage,
            lora=self.lora or model.lora,
            adapters=self.adapters,
            adapters_file=self.adapters_file,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Choices:
    """One field for each option. None, zero and empty values are chosen automatically."""

    name: str = ""
    encoding: str = ""
    subset: str = ""
    split: str = ""
    column: str = ""
    prompt_column: tuple[str, ...] = ()
    answer_column: str = ""
    rejected_column: str = ""
    system_column: str = ""
    messages_column: str = ""
    partial_data: bool = False
    shards: bool | None = None
    teach: Goal | None = None
    rehearse: bool | None = None
    validation: float | None = None
    context: int = 0

    tokens: int = 0
    hours: float = 0.0
    passes: float = 0.0
    lr: float = 0.0
    batch: int = 0

    chat_template: bool = True
    model: str = ""
    size: int = 0
    moe: int = 0
    """Experts per layer of the model that `size` creates."""
    tokenizer: str = ""
    stages: int = 0
    rank: int = 0
    """The value of `--lora`."""
    all_weights: bool = False
    base_bits: Literal[4, 8, 16, 32] | None = None
    optimizer_bits: Literal[8, 32] | None = None
    expert_bits: Literal[16, 32] | None = None
    gpu: str = ""
    """The members' card, as `card_named` finds it."""
    gpu_memory: int = 0
    memory: tuple[int, ...] = ()
    """Bytes of the machines to plan for: one per stage, or one for all."""
    tflops: tuple[float, ...] = ()
    """The members' speeds: one per stage, or one for all."""
    upload: float = 0.0
    """Upload bandwidth per member, in bytes per second."""
    members: int = 0
    expect: int = 0
    """The members to size the run for, without waiting for them."""
    failover: float = 0.0
    """In minutes."""
    no_copies: bool = False

    own_data: bool = False
    experts: bool = False
    mode: str = ""
    fedprox: float | None = None

    guests: bool = False
    owner: PeerID | None = None
    no_owner: bool = True
    """Unlike the command, a program creates no owner key unless it asks for one."""
    state_dir: str = ""

    node: NodeConfig | None = field(default=None, compare=False)
    """The node that will start the run, if its settings are not the stored ones."""
    confirm: Callable[[str], bool | None] = field(default=lambda question: None, compare=False)
    """Asks the user; returns None without a terminal."""
    may_add_stages: bool = field(default=False, compare=False)
    """Split a model that fits on no single machine, instead of refusing it."""
    has_added_stages: bool = field(default=False, compare=False)
    """`stages` is the fewest that fit, and not the owner's choice."""
    parent: Parent | None = field(default=None, compare=False)
    """Set when `model` has been resolved to the base of an earlier result."""

    @property
    def stated(self) -> dict[str, object]:
        """The options that differ from the command's defaults."""
        usual = Choices(no_owner=False)
        values = {item.name: getattr(self, item.name) for item in fields(self) if item.compare}
        return {key: value for key, value in values.items() if value != getattr(usual, key)}

    def node_config(self) -> NodeConfig:
        """Raises ConfigError."""
        return self.node or load({}).config

    def with_implied(self) -> Choices:
        """Add the options that others imply."""
        choices = self
        if self.rejected_column:
            choices = replace(choices, teach=self.teach or "preferences")
        if self.experts:
            choices = replace(choices, own_data=True, rank=self.rank or EXPERT_RANK)
        if (machines := max(len(self.memory), len(self.tflops))) > 1:
            choices = replace(choices, stages=self.stages or machines)
        return choices

    @property
    def stated_machines(self) -> StatedMachines:
        return StatedMachines(
            gpu=card_named(self.gpu),
            gpu_memory=self.gpu_memory,
            memory=self.memory,
            tflops=self.tflops,
        )

    def compute(self, founder: FounderMachine) -> FlopRate:
        """Return the members' speed. In a pipeline, each device is a member."""
        if stated := self.stated_machines.compute:
            return stated
        if self.gpu_memory and founder.compute.is_cpu:
            return FlopRate.of_gpu()
        return founder.compute.combined(1 if self.stages else founder.memory.devices)

    def flops(self, founder: FounderMachine) -> float:
        """Return the FLOP/s that train one copy of the model, in all of its stages."""
        flops = self.compute(founder).flops
        return sum(flops) if len(flops) > 1 else flops[0] * max(1, self.stages)

    def hardware(self, founder: FounderMachine) -> Hardware:
        """Describe the members: as the options state, and otherwise like the founder's machine."""
        memory = self.stated_machines.sizes(founder.memory.host_bytes) or (founder.memory,)
        return Hardware(self.compute(founder), self.upload or founder.upload_bytes_s, memory)

    @property
    def chooses_stages(self) -> bool:
        """Whether a model that is too large for one machine may be split without `--stages`."""
        return self.may_add_stages or self.members > 1

    @property
    def replicas(self) -> int:
        """The copies of the model that divide the run's work."""
        members = 0 if self.own_data else max(self.expect, self.members)
        return max(1, members // max(1, self.stages))

    def member_count(self, run: RunSpec) -> int:
        """Return the number of members to forecast."""
        return expected_members(run, max(self.expect, self.members))

    @property
    def unequal_speeds(self) -> tuple[float, ...]:
        """The value of `pipeline.speeds`."""
        return self.tflops if len(set(self.tflops)) > 1 else ()

    @property
    def run_mode(self) -> str:
        """The mode that the options select."""
        if self.experts:
            return "routed"
        return self.mode or ("pipeline" if self.stages else "collective")

    @property
    def has_remote_experts(self) -> bool:
        return self.run_mode == "moe"

    @property
    def data_feature(self) -> Feature:
        return Feature.OWN_DATA if self.own_data else Feature.SHARED_DATA

    @property
    def length(self) -> Length:
        return Length(tokens=self.tokens, passes=self.passes, hours=self.hours)

    @property
    def has_model(self) -> bool:
        """Whether the run has a Hugging Face model, rather than the built-in one."""
        return bool(self.model or self.size)

    @property
    def columns(self) -> dict[str, str | tuple[str, ...]]:
        """The columns of a conversation, by their roles."""
        return {
            "prompt": self.prompt_column,
            "answer": self.answer_column,
            "rejected": self.rejected_column,
            "system": self.system_column,
            "messages": self.messages_column,
        }

    @property
    def needs_examples(self) -> bool:
        """Whether the data must be read whole, rather than in shards."""
        return bool(self.own_data or self.teach or self.rehearse or any(self.columns.values()))
