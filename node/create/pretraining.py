"""Generates the run file that trains a Hugging Face model from scratch on plain text."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import Any, Final

from murmura.node.create import scaling_rules
from murmura.node.create.byte_model import (
    averaging_keys,
    evaluation_keys,
    head_of,
    recipe_key,
    schedule_keys,
    work_keys,
)
from murmura.node.create.fine_tuning import EIGHT_BITS, model_table, pipeline_table
from murmura.node.create.fitting import Setup
from murmura.node.create.length import FLOPS_PER_CORE, Amount, Length
from murmura.node.create.options import Overrides
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.run.spec import pass_size

_BATCH_MIN: Final = 4
_YEAR_S: Final = 365 * 86400
_GPU_FLOPS: Final = 3e13
"""Assumed for a recent consumer GPU."""


def new_pretraining_run(
    name: str,
    data: Mapping[str, Any],
    model: HuggingFaceSpec,
    amount: Amount,
    setup: Setup,
    *,
    cores: int,
    length: Length,
    chosen: Overrides,
) -> str:
    """Return the text of a run file. `data` is its `[data]` table."""
    tokens = amount.tokens
    sequences = amount.sequences
    is_narrow = setup.optimizer_bits == 8
    per_second = cores * FLOPS_PER_CORE / (6 * model.parameters)
    row_tokens = tokens / sequences
    usual = scaling_rules.TOKENS_PER_PARAMETER * model.parameters
    total = length.in_tokens(per_pass=tokens, per_second=per_second, usual_passes=0, least=usual)
    rows = max(_BATCH_MIN, round(scaling_rules.batch_tokens(total) / row_tokens))
    batch = chosen.batch or min(sequences, rows)
    steps = math.ceil(total / row_tokens / batch)
    if setup.stages:
        mode = "pipeline"
        table = pipeline_table(setup.stages, batch, setup.layers, "", chosen.members)
    else:
        keys = f"{recipe_key(data, 'pretraining')}\n{averaging_keys(model.parameters)}"
        mode = "collective"
        table = f"[collective]\n{chosen.members_key()}{keys}\n"
    optimizer = _adamw_keys if setup.stages or is_narrow else _muon_keys
    return f"""\
{head_of(name, data, (), mode=mode)}
{model_table(model, "trained from scratch")}
[training]
{work_keys(data, batch, length.key(total, tokens), steps, total / per_second)}
{evaluation_keys(max(5, steps // 20), batch, amount.validation_sequences)}

[optimizer]
{optimizer(model, batch * row_tokens, chosen.lr)}
{schedule_keys(min(100, steps // 20))}
{EIGHT_BITS if is_narrow else ""}
{table}"""


def _muon_keys(model: HuggingFaceSpec, step_tokens: float, chosen_lr: float) -> str:
    rates = asdict(scaling_rules.muon_rates(model.width, step_tokens, tied=model.tied))
    values = {key: float(f"{value:.2g}") for key, value in rates.items()}
    values["lr"] = chosen_lr or values["lr"]
    kind = 'kind = "muon"         # for the hidden matrices; the others use Adam at multiples of lr'
    return "\n".join((kind, *(f"{key} = {value}" for key, value in values.items())))


def _adamw_keys(model: HuggingFaceSpec, step_tokens: float, chosen_lr: float) -> str:
    rate = chosen_lr or f"{scaling_rules.adamw_rate(model.width, step_tokens):.2g}"
    return f"lr = {rate}\nweight_decay = 0.1"


def length_warnings(run: RunSpec, cores: int) -> Iterator[str]:
    """Warn of a run from scratch that would repeat its data many times, or take years."""
    assert isinstance(run.model, HuggingFaceSpec)
    sequences, tokens = pass_size(run.data, run.model)
    passes = run.training.steps * run.training.batch / sequences
    if passes > 1.05 * scaling_rules.PASSES_MAX:
        size = scaling_rules.PASSES_MAX * tokens / scaling_rules.TOKENS_PER_PARAMETER
        yield (
            f"the run repeats its data {passes:,.0f} times, so the model may only memorize it. This"
            f" data suits about {size:,.0f} parameters: add text, choose a smaller model, or use"
            f" `murmura new PATH --passes {scaling_rules.PASSES_MAX}`"
        )
    flops = 6 * run.model.parameters * passes * tokens
    if (years := flops / (cores * FLOPS_PER_CORE) / _YEAR_S) >= 1:
        yield (
            f"the run would take about {years:,.1f} years on this machine's CPU, or"
            f" {flops / _GPU_FLOPS / 86400:,.1f} days on one GPU at {_GPU_FLOPS / 1e12:.0f} TFLOP/s;"
            " `murmura plan` measures it for your machines"
        )
