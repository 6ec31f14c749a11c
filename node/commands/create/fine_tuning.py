"""The settings that fine-tune a Hugging Face model.

They also serve a model without weights on what `pretraining` does not cover: conversations, facts
and members' own data.
"""

from __future__ import annotations

import math
from typing import Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.design import Design, Work, model_table, schedule_keys
from murmura.node.commands.create.findings import Dataset, Findings
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.training import Goal
from murmura.swarm.inputs.models.footprint import trained_parameters, whole
from murmura.swarm.runtime.planning.batches import filling_batch
from murmura.swarm.runtime.planning.sample_cost import token_flops
from murmura.swarm.runtime.planning.tables import Table, two_digits

PASSES: Final = 20
"""Passes over the text, after which a small model without weights only memorizes it."""
TUNING_PASSES: Final = 3
"""Passes over the text for a pretrained model, after which it memorizes the text."""
_ANSWER_PASSES: Final = 2
"""A third pass over free-form answers raises the test loss, however few they are."""
_REPEATED_SAMPLES_MAX: Final = 100_000
"""A pretrained model takes no further pass that would go beyond these."""
FACT_PASSES: Final = 20
"""Facts must be memorized, however long that takes."""
_PREFERENCE_PASSES: Final = 1
"""Further passes mostly make both answers of a pair less likely."""
BATCH: Final = 8
STEPS_MIN: Final = 60
_SHORT_RUN_SAMPLES: Final = 2000
"""Shorter runs learn more with half the batch size."""
_ADAPTER_STEPS_MIN: Final = 120
"""In fewer steps an adapter learns little at any rate, so a shortened run gets a smaller batch."""
_STEP_TOKENS: Final = 32_768
_LONG_RUN_STEPS: Final = 1600
"""From this length on, `_rate` no longer falls. A larger batch never leaves a run with fewer."""
_BATCH_MAX: Final = 128
_MICROBATCHES_PER_HOST_MIN: Final = 2
"""A short run trades idle stages for steps, but keeps them busy about two thirds of the time."""
_LORA_RATE: Final = 2e-3
_FULL_RATE: Final = 1e-4
"""For `_RATE_STEPS` with 6 layers of width 768; benchmarks/README.md has the sweeps."""
_NARROW_WIDTH: Final = 512
"""A narrower model needs higher rates, because fewer weights add up in each output."""
_NARROWNESS_MAX: Final = 4.0
"""The rate for all weights then approaches that of pretraining."""
_LORA_RATE_MIN: Final = 2e-4
_PREFERENCE_RATE_MIN: Final = 5e-6
"""Not measured here: the Alignment Handbook's rates for Zephyr 7B at rank 16."""
_RATE_STEPS: Final = 100
_REREADING_RATE_STEPS: Final = 225
"""A shorter run that repeats free-form answers has the rate of this length, so that it overfits less."""
_PREFERENCE_RATE_FACTOR: Final = 0.2
"""Nothing in DPO's loss keeps the chosen answers likely, so high rates damage the model."""
_RATE_FACTOR_MAX: Final = 2.5
_WARMED_STEPS_MIN: Final = 20
"""A shorter run takes its first step at the peak rate, and has no time to recover from it."""


def design(choices: Choices, found: Findings, model: HuggingFaceSpec) -> Design:
    work = _work(choices, found, model)
    return Design(
        model=model_table(model, has_weights=found.has_weights),
        layers=model.layers,
        width=model.width,
        trained_parameters=trained_parameters(model, whole(model)),
        work=work,
        optimizer=_optimizer(choices, found, model, work) | schedule_keys(work.steps // 10),
    )


def samples_min(data: Dataset, *, has_weights: bool, batch: int = BATCH) -> int:
    """Return the length of the shortest default run on this data, in which a step has this batch."""
    sequences = data.sequences
    samples = STEPS_MIN * min(batch, sequences)
    if data.teach == "facts":
        return sequences * max(FACT_PASSES, math.ceil(samples / sequences))
    # Further passes would make the model worse, unless it learns labels.
    if has_weights and _has_free_answers(data):
        return min(samples, _ANSWER_PASSES * sequences)
    if (has_weights and data.is_plain_text) or data.teach == "preferences":
        return min(samples, TUNING_PASSES * sequences)
    return samples


def _work(choices: Choices, found: Findings, model: HuggingFaceSpec) -> Work:
    data = found.data
    per_second = choices.flops(found.machine) / token_flops(model)
    per_second *= data.sequence_tokens / data.work_tokens(staged=bool(choices.stages))
    is_quick = _memorizes_quickly(choices, found, model)
    least_batch = _usual_batch(choices, found, 0) if is_quick else BATCH
    least = samples_min(data, has_weights=found.has_weights, batch=least_batch)
    tokens = choices.length.in_whole_passes(
        per_pass=data.tokens,
        per_second=per_second,
        replicas=choices.replicas,
        usual_passes=_usual_passes(found),
        least=int(least * data.tokens / data.sequences),
    )
    samples = tokens * data.sequences / data.tokens
    batch = choices.batch or min(data.sequences, _usual_batch(choices, found, samples))
    steps = math.ceil(samples / batch)
    return Work(
        tokens=tokens,
        seconds=tokens / per_second,
        batch=batch,
        steps=steps,
        evaluate_every=max(5, steps // 20),
    )


def _memorizes_quickly(choices: Choices, found: Findings, model: HuggingFaceSpec) -> bool:
    """Tell whether `STEPS_MIN` small steps teach a few facts. Adapters and narrow models need more."""
    tunes_all = found.has_weights and not (model.lora or choices.own_data)
    return tunes_all and found.data.teach == "facts" and model.width >= _NARROW_WIDTH


def _usual_passes(found: Findings) -> int:
    if found.data.teach == "preferences":
        return _PREFERENCE_PASSES
    if not found.has_weights:
        return PASSES
    passes = _ANSWER_PASSES if _has_free_answers(found.data) else TUNING_PASSES
    return max(1, min(passes, _REPEATED_SAMPLES_MAX // found.data.sequences))


def _has_free_answers(data: Dataset) -> bool:
    return data.teach == "skill" and not (data.is_plain_text or data.has_labels)


def _rereads_answers(data: Dataset, samples: float) -> bool:
    return _has_free_answers(data) and samples >= _ANSWER_PASSES * data.sequences


def _usual_batch(choices: Choices, found: Findings, samples: float) -> int:
    if choices.stages:
        return BATCH if found.data.teach == "facts" else _pipeline_batch(choices, samples)
    return _whole_model_batch(choices, found, samples)


def _whole_model_batch(choices: Choices, found: Findings, samples: float) -> int:
    batch = BATCH // 2 if samples < _SHORT_RUN_SAMPLES else BATCH
    if found.data.teach == "facts":
        # Facts are short rows: a step on one or two takes almost as long as a step on four.
        return BATCH if choices.members > 1 and not choices.own_data else batch
    if found.has_weights and not choices.own_data:
        batch = max(batch, _long_run_batch(samples, found.data.sequence_tokens))
    if choices.rank and found.data.teach != "preferences":  # one pair's gradient is mostly noise
        # Once answers are repeated, more steps only memorize them.
        steps = _WARMED_STEPS_MIN if _rereads_answers(found.data, samples) else _ADAPTER_STEPS_MIN
        batch = min(batch, max(1, round(samples / steps)))
    return batch


def _pipeline_batch(choices: Choices, samples: float) -> int:
    """Return the microbatches that keep all stages busy, as far as the run has steps to spare."""
    hosts = choices.members or choices.stages
    least = min(BATCH, max(_MICROBATCHES_PER_HOST_MIN * hosts, round(samples / STEPS_MIN)))
    if choices.stages == 1:
        return least
    return max(least, filling_batch(hosts, samples))


def _long_run_batch(samples: float, sequence_tokens: float) -> int:
    """Return the sequences per step that fill several GPUs, as far as the run has steps to spare."""
    return int(min(_STEP_TOKENS / sequence_tokens, samples / _LONG_RUN_STEPS, _BATCH_MAX))


def _optimizer(choices: Choices, found: Findings, model: HuggingFaceSpec, work: Work) -> Table:
    steps = work.steps
    if choices.stages and work.batch > BATCH:
        # The rate grows with the square root of the batch, however long the run is.
        steps = min(steps, math.ceil(_LONG_RUN_STEPS * BATCH / work.batch))
    if model.lora and _rereads_answers(found.data, work.steps * work.batch):
        steps = max(steps, _REREADING_RATE_STEPS)
    rate = _rate(model, steps, work.batch, found.data.teach) if found.has_weights else 1e-3
    if choices.stages and model.lora and not model.mixture and found.data.teach != "facts":
        rate *= _few_steps_factor(choices, found, work)
    if found.data.teach == "preferences":
        rate = max(_PREFERENCE_RATE_MIN, rate * _PREFERENCE_RATE_FACTOR)
    elif model.lora and found.data.teach == "skill":
        rate = max(_published_rate(model.width, model.lora.rank), rate)
    return {
        "lr": choices.lr or two_digits(rate),
        "weight_decay": 0.01 if found.has_weights else 0.1,
    }


def _published_rate(width: int, rank: int) -> float:
    """Extrapolated from small models, `_rate` falls far below what large ones are tuned with.

    QLoRA (arXiv:2305.14314) halves its rate between widths of 4,096 and 8,192. Alpha grows with
    the rank here, so a higher rank needs a lower rate.
    """
    return _LORA_RATE_MIN * min(1.0, 4096 / width) * min(1.0, math.sqrt(16 / rank))


def _few_steps_factor(choices: Choices, found: Findings, work: Work) -> float:
    """A short pipeline takes fewer steps than a whole model would, so each must go further.

    This is measured only for the adapters of dense models. Those of a mixture overshoot.
    """
    if work.steps < _WARMED_STEPS_MIN:
        return 1.0
    samples = work.steps * work.batch
    usual_steps = min(_RATE_STEPS, samples / _whole_model_batch(choices, found, samples))
    return min(_RATE_FACTOR_MAX, math.sqrt(max(1.0, usual_steps / work.steps)))


def _rate(model: HuggingFaceSpec, steps: int, batch: int, teach: Goal) -> float:
    """Larger models and longer runs need lower rates."""
    if teach == "facts" and model.lora:
        # A longer run has more facts, not more passes, and a larger batch gives each less weight.
        by_run = math.sqrt(min(batch, BATCH) / (BATCH // 2))
    else:
        by_run = max(0.25, min(1.0, math.sqrt(_RATE_STEPS / steps)))
    by_depth = min(1.0, math.sqrt(6 / model.layers))
    narrowness = min(_NARROWNESS_MAX, max(1.0, _NARROW_WIDTH / model.width))
    base = _LORA_RATE * by_depth * narrowness if model.lora else _FULL_RATE * narrowness**2
    return base * min(1.0, 768 / model.width) * by_run
