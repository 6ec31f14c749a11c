"""Typical jobs, planned as `murmura train` would on typical machines, without files or training."""

from __future__ import annotations

import functools
from dataclasses import dataclass, replace
from typing import Any, Final
from unittest.mock import patch

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.draft import Draft
from murmura.node.commands.create.findings import Dataset, Findings
from murmura.node.commands.create.fitting import NeedsStagesError
from murmura.node.commands.create.founder import FounderMachine
from murmura.node.commands.create.job_time import timed_hardware, whole_job_seconds
from murmura.node.commands.create.planning import planned_draft
from murmura.node.modes import info_of
from murmura.node.stored.forecast import cpu_speed
from murmura.node.stored.forecast.cards import card_named
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.node.stored.forecast.memory import Memory, idle_gpu_bytes
from murmura.protocols.learning.notes import Note, Say
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.run.model import LoraSpec
from murmura.protocols.run.training import Goal, RehearsalSpec
from murmura.swarm.inputs.huggingface.packing import PACKED_TYPES
from testkit.catalogue.memory import spec_of
from testkit.catalogue.models import CATALOGUE

_CORE_FLOPS: Final = 4e10
"""Replaces the measurement of this machine."""
_NEW_MODEL: Final = HuggingFaceSpec(
    kind="huggingface",
    sha256="0" * 64,
    parameters=150_000_000,
    layers=16,
    width=768,
    vocabulary=49_152,
)


@dataclass(frozen=True, slots=True)
class Job:
    model: str
    """A name in the catalogue; empty for a new model."""
    rows: int
    row_tokens: int
    """The mean. The longest row has twice as many, unless rows are packed."""
    teach: Goal = "skill"
    has_labels: bool = False

    def spec_for(self, choices: Choices, context: int) -> HuggingFaceSpec:
        if not self.model:
            return replace(_NEW_MODEL, context=context)
        bits = (choices.base_bits or 16) if choices.rank else None
        spec = spec_of(
            CATALOGUE[self.model], bits=bits, is_split=bool(choices.stages), context=context
        )
        lora = spec.lora and LoraSpec.of_rank(choices.rank, spec.lora.targets, spec.mixture)
        return replace(spec, lora=lora)

    def with_source(self, draft: Draft, layers: tuple[int, ...], say: Say) -> Draft:
        return draft

    def findings(self, machine: FounderMachine) -> Findings:
        tokens = self.rows * self.row_tokens
        table: dict[str, Any] = {
            "kind": "examples",
            "pattern": "rows.jsonl",
            "sha256": "0" * 64,
            "training_sequences": self.rows,
            "training_tokens": tokens,
        }
        if self.model:
            table["chat"] = {"stop": "<end>"}
        if self.teach == "preferences":
            table["columns"] = {"answer": "chosen", "rejected": "rejected"}
        data = Dataset(
            table=table,
            context=self.row_tokens * (2 if self.model else 1),
            sequences=self.rows,
            tokens=tokens,
            validation_sequences=0 if self.teach == "facts" else min(1000, self.rows // 10),
            teach=self.teach,
            is_plain_text=not self.model,
            has_labels=self.has_labels,
            rehearsal=RehearsalSpec(context=128) if self.teach == "facts" else None,
        )
        model = self.spec_for(Choices(), data.context)
        attends_packed = (
            bool(self.model) and CATALOGUE[self.model].config["model_type"] in PACKED_TYPES
        )
        return Findings(
            data=data,
            machine=machine,
            model=model,
            has_weights=bool(self.model),
            attends_packed=attends_packed,
        )


def machine_with(gpu: str, *, cores: int = 8, gigabytes: int = 32) -> FounderMachine:
    card = card_named(gpu)
    gpu_bytes = idle_gpu_bytes(card.gigabytes << 30) if card else 0
    return FounderMachine(
        compute=FlopRate.of_gpu(card) if card else FlopRate.of_cpu(cores),
        memory=Memory(int(0.85 * (gigabytes << 30)), gpu_bytes),
        threads=cores,
    )


JOBS: Final = {
    "0.5B, a FAQ of 100 rows": Job("Qwen/Qwen2.5-0.5B-Instruct", 100, 60, "facts"),
    "0.5B, 20,000 labelled texts": Job("Qwen/Qwen2.5-0.5B-Instruct", 20_000, 50, has_labels=True),
    "0.5B, 100,000 chats": Job("Qwen/Qwen2.5-0.5B-Instruct", 100_000, 400),
    "1B, 10,000 pairs": Job("meta-llama/Llama-3.2-1B-Instruct", 10_000, 600, "preferences"),
    "1B mixture, 5,000 instructions": Job("ibm-granite/granite-3.1-1b-a400m-instruct", 5000, 175),
    "1.7B, 500 instructions": Job("Qwen/Qwen3-1.7B", 500, 175),
    "8B, 100 instructions": Job("meta-llama/Llama-3.1-8B", 100, 175),
    "8B, 10,000 instructions": Job("meta-llama/Llama-3.1-8B", 10_000, 175),
    "30B mixture, 10,000 instructions": Job("Qwen/Qwen3-30B-A3B", 10_000, 175),
    "32B, 10,000 instructions": Job("allenai/Olmo-3.1-32B-Instruct", 10_000, 175),
    "70B, 10,000 instructions": Job("meta-llama/Llama-3.1-70B", 10_000, 175),
    "235B mixture, 10,000 instructions": Job("Qwen/Qwen3-235B-A22B", 10_000, 175),
    "150M from scratch, 3B tokens": Job("", 1_464_843, 2048),
}
GROUP: Final = "Four 3060s"
MACHINES: Final = {
    "CPU": machine_with("", cores=8, gigabytes=16),
    "T4": machine_with("T4", cores=2, gigabytes=12),
    "3060": machine_with("3060", cores=12, gigabytes=32),
    "4090": machine_with("4090", cores=16, gigabytes=64),
    GROUP: machine_with("3060", cores=12, gigabytes=32),
}
_GROUP_MEMBERS: Final = 4
"""Unless the model needs more."""


@dataclass(frozen=True, slots=True)
class Planned:
    run: RunSpec
    hardware: Hardware
    notes: tuple[Note, ...]

    @property
    def model(self) -> HuggingFaceSpec:
        return self.run.model.require(HuggingFaceSpec)

    @property
    def machines(self) -> int:
        return max(1, info_of(self.run.mode).nodes_to_start(self.run))

    @property
    def passes(self) -> float:
        return self.run.training.steps * self.run.training.batch / self.run.data.training_sequences

    @property
    def seconds(self) -> float:
        return whole_job_seconds(self.run, self.hardware, self.machines)


def plan(job: Job, machine: FounderMachine, **options: Any) -> Planned:
    """Raises ConfigError."""
    size = 0 if job.model else _NEW_MODEL.parameters
    choices = Choices(name="job", model=job.model, size=size, may_add_stages=True, **options)
    notes: list[Note] = []
    try:
        with patch.object(cpu_speed, "core_flops", return_value=_CORE_FLOPS):
            draft = planned_draft(choices.with_implied(), job.findings(machine), job, notes.append)
            run = draft.run()
            hardware = timed_hardware(choices, machine, run.model.require(HuggingFaceSpec).width)
    except NeedsStagesError as error:
        return plan(job, machine, **options, stages=error.stages)
    return Planned(run, hardware, tuple(notes))


@functools.cache
def cell(job: str, machine: str) -> Planned:
    """Return the default plan for keys of `JOBS` and `MACHINES`."""
    if machine != GROUP:
        return plan(JOBS[job], MACHINES[machine])
    members = max(_GROUP_MEMBERS, cell(job, "3060").machines)
    return plan(JOBS[job], MACHINES[machine], members=members, upload=20e6 / 8)
