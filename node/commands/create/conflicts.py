"""Which options of `murmura new` require or exclude others."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from murmura.node.commands.create.choices import NEW_TOKENIZER, Choices
from murmura.node.errors import ConfigError
from murmura.protocols.run.traits import Feature, traits_of


class ConflictError(ConfigError):
    """The options contradict each other, whatever the data and the model are."""


@dataclass(frozen=True, slots=True)
class _Refuse:
    """A combination of options that no mode supports."""

    when: Callable[[Choices], object]
    message: str

    def problem(self, choices: Choices) -> str:
        return self.message


@dataclass(frozen=True, slots=True)
class _Need:
    """An option that needs a feature. The mode declares whether it has it, and why not."""

    when: Callable[[Choices], object]
    option: str
    feature: Feature

    def problem(self, choices: Choices) -> str:
        refusal = traits_of(choices.run_mode).refusal(choices.run_mode, self.feature)
        return refusal and f"{self.option}: {refusal}"


_RULES: Final = (
    # The mode
    _Refuse(lambda c: c.experts and not c.model, "--experts requires --model"),
    _Refuse(
        lambda c: c.experts and c.mode, "experts are trained apart, so --experts excludes --mode"
    ),
    _Refuse(lambda c: c.fedprox is not None and not c.own_data, "--fedprox requires --own-data"),
    _Refuse(lambda c: c.mode == "pipeline" and not c.stages, "--mode pipeline requires --stages"),
    _Need(lambda c: c.own_data, "--own-data", Feature.OWN_DATA),
    _Need(lambda c: c.fedprox, "--fedprox", Feature.SHARED_MODEL),
    _Need(lambda c: c.members, "--members", Feature.SHARED_MODEL),
    _Refuse(
        lambda c: c.has_remote_experts and c.stages,
        "--mode moe has no stages, so it excludes --stages, and several values of --tflops or --memory",
    ),
    _Need(lambda c: len(c.memory) > 1, "--memory with several sizes", Feature.SPLIT_MODEL),
    _Need(lambda c: len(c.tflops) > 1, "--tflops with several speeds", Feature.SPLIT_MODEL),
    _Refuse(
        lambda c: c.expect and len(c.tflops) > 1,
        "several --tflops create a pipeline; with --expect, give one typical speed such as 18.5",
    ),
    _Refuse(
        lambda c: c.expect and (c.own_data or c.stages or c.has_remote_experts),
        "--expect sizes collective and gossip runs on shared data; use --members for other runs",
    ),
    _Refuse(lambda c: 0 < c.expect < c.members, "--expect must not be below --members"),
    _Need(lambda c: c.stages, "--stages", Feature.SPLIT_MODEL),
    _Need(lambda c: c.shards, "--shards", Feature.SHARDS),
    _Need(lambda c: c.upload, "--upload", Feature.UPLOAD),
    # The model
    _Refuse(lambda c: c.tokenizer and not c.size, "--tokenizer requires --size"),
    _Refuse(
        lambda c: c.tokenizer == NEW_TOKENIZER and c.own_data,
        "--own-data excludes --tokenizer new, which would show members the words of your data",
    ),
    _Refuse(
        lambda c: c.moe and not c.size and (c.model or not c.has_remote_experts),
        "--moe requires --size",
    ),
    _Refuse(
        lambda c: c.has_remote_experts and c.size and not c.moe,
        "--mode moe with --size requires --moe N, the number of experts per layer",
    ),
    _Refuse(
        lambda c: c.has_remote_experts and c.rank,
        "--mode moe trains whole experts, so it excludes --lora; --stages N splits a model with adapters",
    ),
    _Refuse(
        lambda c: c.size and (c.model or c.rank),
        "--size creates a new model, so it excludes --model and --lora",
    ),
    _Refuse(
        lambda c: (c.memory or c.optimizer_bits) and not c.has_model,
        "--memory and --optimizer-bits require --model or --size",
    ),
    _Refuse(lambda c: c.gpu_memory and not c.has_model, "--gpu-memory requires --model or --size"),
    _Refuse(
        lambda c: len(c.tflops) > 1 and not c.has_model,
        "--tflops with several speeds requires --model or --size",
    ),
    _Refuse(
        lambda c: c.all_weights and c.parent and c.parent.adapters,
        "--all-weights needs a whole model, which `murmura export RUN PATH --merged` writes",
    ),
    _Refuse(
        lambda c: c.all_weights and (c.rank or c.base_bits),
        "--all-weights excludes --lora, --base-bits and --experts",
    ),
    _Refuse(lambda c: c.all_weights and not c.has_model, "--all-weights requires --model"),
    _Refuse(
        lambda c: (c.stages or c.rank) and not c.has_model,
        "--stages and --lora require --model; `murmura help run-file` shows how to write a pipeline"
        " for the built-in model",
    ),
    _Refuse(
        lambda c: c.expert_bits and not (c.model or (c.size and c.moe)),
        "--expert-bits requires --size with --moe, or --model",
    ),
    _Refuse(
        lambda c: c.expert_bits == 16 and not traits_of(c.run_mode).takes_lean_experts,
        "--expert-bits 16 is for collective mode, so it excludes --stages and another --mode",
    ),
    _Refuse(
        lambda c: c.expert_bits == 16 and (c.rank or c.own_data or c.optimizer_bits == 8),
        "--expert-bits 16 excludes --lora, --own-data and --optimizer-bits 8",
    ),
    _Refuse(lambda c: c.base_bits and not c.rank, "--base-bits requires --lora"),
    _Refuse(
        lambda c: len(c.memory) not in (0, 1, c.stages),
        "--memory takes one size, or one for each of the --stages",
    ),
    _Refuse(
        lambda c: len(c.tflops) not in (0, 1, c.stages),
        "--tflops takes one speed, or one for each of the --stages",
    ),
    _Refuse(
        lambda c: c.stages and c.members % c.stages, "--members must be a multiple of --stages"
    ),
    # The data
    _Refuse(lambda c: c.shards and not c.has_model, "--shards requires --size or --model"),
    _Refuse(
        lambda c: c.shards and c.needs_examples,
        "--shards reads plain text that all members share, so it excludes --own-data, --teach,"
        " --rehearse and the columns of conversations",
    ),
    _Refuse(lambda c: c.teach == "facts" and not c.model, "--teach facts requires --model"),
    _Refuse(
        lambda c: c.rejected_column and (c.column or c.teach != "preferences"),
        "--rejected-column teaches preferences, so it excludes --column and another --teach",
    ),
    _Refuse(lambda c: c.teach == "preferences" and not c.model, "preferences require --model"),
    _Refuse(lambda c: c.rehearse and not c.model, "--rehearse requires --model"),
    _Refuse(
        lambda c: c.own_data and c.teach == "facts" and c.validation,
        "with --own-data, --teach facts holds out no rows: omit --validation",
    ),
    _Refuse(
        lambda c: c.own_data and c.teach != "facts" and c.validation == 0,
        "--own-data needs validation data, unless you pass --teach facts",
    ),
    _Refuse(
        lambda c: c.own_data and c.upload and c.run_mode != "gossip",
        "an upload bandwidth chooses a method only for shared data, so --upload excludes --own-data",
    ),
    # The length and the owner
    _Refuse(
        lambda c: sum(map(bool, (c.tokens, c.passes, c.hours))) > 1,
        "pass only one of --tokens, --passes and --hours; --epochs means --passes",
    ),
    _Refuse(lambda c: c.owner and c.no_owner, "pass only one of --owner and --no-owner"),
)


def refuse_conflicts(choices: Choices) -> None:
    """Raise ConflictError for the first rule that the options, with those implied, break."""
    for rule in _RULES:
        if rule.when(choices) and (problem := rule.problem(choices)):
            raise ConflictError(problem)
