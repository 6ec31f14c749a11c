"""The settings that train a Hugging Face model from scratch on plain text."""

from __future__ import annotations

import math
from typing import Final

from murmura.node.commands.create import scaling_rules
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.design import Design, Work, model_table, schedule_keys
from murmura.node.commands.create.findings import Findings
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.traits import Feature, traits_of
from murmura.swarm.runtime.planning.sample_cost import token_flops
from murmura.swarm.runtime.planning.tables import Commented, Table, two_digits

_BATCH_MIN: Final = 4


def applies(choices: Choices, found: Findings) -> bool:
    is_shared_text = found.data.is_plain_text and not choices.own_data
    return is_shared_text and not found.has_weights and choices.teach != "facts"


def lean_obstacle(choices: Choices, found: Findings) -> str:
    """Say why the run cannot have 16-bit experts; empty if it can."""
    if not found.takes_lean_experts:
        return "this model has no experts that can be trained in 16 bits"
    if not applies(choices, found):
        return "16-bit experts are for training from scratch on plain text that all members share"
    if choices.optimizer_bits == 8 or not traits_of(choices.run_mode).takes_lean_experts:
        return "16-bit experts need Muon in collective mode"
    return ""


def design(choices: Choices, found: Findings, model: HuggingFaceSpec) -> Design:
    work = _work(choices, found, model)
    optimizer = _optimizer(choices, model, work.batch * found.data.sequence_tokens)
    return Design(
        model=model_table(model, has_weights=False),
        layers=model.layers,
        width=model.width,
        trained_parameters=model.parameters,
        work=work,
        optimizer=optimizer | schedule_keys(work.steps // 20),
    )


def _work(choices: Choices, found: Findings, model: HuggingFaceSpec) -> Work:
    data = found.data
    per_second = choices.flops(found.machine) / token_flops(model)
    tokens = choices.length.in_tokens(
        per_pass=data.tokens,
        per_second=per_second,
        usual_passes=0,
        least=scaling_rules.TOKENS_PER_PARAMETER * model.parameters,
    )
    usual = max(_BATCH_MIN, round(scaling_rules.batch_tokens(tokens) / data.sequence_tokens))
    batch = choices.batch or min(data.sequences, usual)
    steps = math.ceil(tokens / data.sequence_tokens / batch)
    return Work(
        tokens=tokens,
        seconds=tokens / per_second,
        batch=batch,
        steps=steps,
        evaluate_every=max(5, steps // 20),
    )


def _optimizer(choices: Choices, model: HuggingFaceSpec, step_tokens: float) -> Table:
    """Take Muon where it is supported, and AdamW otherwise."""
    if choices.optimizer_bits == 8 or not traits_of(choices.run_mode).has(Feature.OTHER_OPTIMIZERS):
        rate = scaling_rules.adamw_rate(model.width, step_tokens)
        return {"lr": choices.lr or two_digits(rate), "weight_decay": 0.1}
    rates = scaling_rules.muon_rates(model.width, step_tokens, tied=model.tied)
    return {
        "kind": Commented(
            "muon", "for the hidden matrices; the others use Adam at multiples of lr"
        ),
        "lr": choices.lr or two_digits(rates.lr),
        "embedding_scale": two_digits(rates.embedding_scale),
        "head_scale": two_digits(rates.head_scale),
        **_expert_keys(choices, model, step_tokens),
    }


def _expert_keys(choices: Choices, model: HuggingFaceSpec, step_tokens: float) -> Table:
    if (mixture := model.mixture) is None:
        return {}
    if choices.expert_bits == 16:
        bits = Commented(16, "4 bytes of memory per parameter of an expert, instead of 12")
        return {"experts": True, "expert_bits": bits}
    tokens = step_tokens * mixture.active / mixture.experts
    if not (scale := scaling_rules.expert_scale(model.width, tokens)):
        return {"experts": True}
    why = "Adam, because an expert gets too few tokens per step to repay Muon's time"
    return {"expert_scale": Commented(two_digits(scale), why)}
