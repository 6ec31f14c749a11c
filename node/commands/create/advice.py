"""What the founder should know about a new run."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from murmura.node.commands.create import scaling_rules
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import default_rate
from murmura.node.commands.create.faster_mode import faster_mode_warning
from murmura.node.commands.create.findings import Dataset, Findings
from murmura.node.commands.create.job_time import duration_advice, timed_hardware, whole_job_seconds
from murmura.node.commands.create.length import describe_passes
from murmura.node.commands.create.members import efficiency_advice
from murmura.node.commands.create.rehearsal import rehearsal_advice
from murmura.node.commands.create.streamed import streaming_advice
from murmura.node.modes import info_of
from murmura.node.stored.forecast.disk import DiskUse
from murmura.node.stored.forecast.memory import largest_need
from murmura.protocols.learning.notes import Note, Topic
from murmura.protocols.run import HuggingFaceSpec, RunSpec
from murmura.protocols.shown import size_text
from murmura.swarm.inputs.data.examples.report import listed

_GOALS: Final = {
    "facts": "Teaching facts ({how}), so rows are memorized. To learn to handle new inputs"
    " instead: `murmura new PATH --teach skill`",
    "skill": "Teaching a skill ({how}), for new inputs. To memorize the rows instead:"
    " `murmura new PATH --teach facts`",
    "preferences": "Teaching preferences ({how}) with DPO. To imitate the chosen answers instead:"
    " `murmura new PATH --teach skill`",
}
_OPTIMIZERS: Final = {"adamw": "AdamW", "muon": "Muon"}
_UNUSUAL_RATE_FACTOR: Final = 10
_FEW_SAMPLES: Final = 8


def advice_on(run: RunSpec, choices: Choices, found: Findings) -> Iterator[Note]:
    data = found.data
    yield from _sharing_advice(choices, pretrained=found.has_weights)
    if choices.teach or (found.has_weights and not data.is_plain_text):
        how = "chosen" if choices.teach else "assumed"
        yield Topic.GOAL.summary(_GOALS[data.teach].format(how=how))
    yield from rehearsal_advice(choices, data)
    yield from _length_advice(run, choices, found)
    yield from _optimizer_advice(run, choices, found)
    yield from _validation_advice(run, data)
    yield from duration_advice(run, choices, found)
    yield from _disk_advice(run, choices, found)
    yield from streaming_advice(run, choices, found)
    yield from _busy_gpu_warning(run, found)
    yield from efficiency_advice(run, choices, found)
    yield from faster_mode_warning(run, choices, found)
    if (model := found.model) is None:
        return
    if run.model.adapters:
        yield Topic.MODEL.detail(
            "The run continues a copy of the given adapters, so its result includes their tuning"
        )
    if run.model.lora and data.untrained_tokens:
        yield Topic.MODEL.summary(
            f"The model has never learned {listed([*data.untrained_tokens.values()])}, so the"
            f" adapters also train such tokens in {' and '.join(data.token_targets)}"
        )
    if not (found.has_weights or choices.size):
        yield Topic.MODEL.warning(
            f"{model.folder} has no weights, so the model is trained from scratch"
        )


def _length_advice(run: RunSpec, choices: Choices, found: Findings) -> Iterator[Note]:
    data = found.data
    samples = run.training.steps * run.training.batch
    passes = run.training.passes or samples / data.sequences
    yield Topic.LENGTH.summary(
        f"{describe_passes(min(passes, data.table.get('passes_max', passes)))} in batches of"
        f" {run.training.batch:,} (`murmura new PATH --epochs N` changes it)"
    )
    # A model from scratch needs a number of tokens, however large its corpus is.
    if found.has_weights and samples < data.sequences:
        yield Topic.LENGTH.warning(
            f"a run of this length trains on only {samples:,} of {data.sequences:,} sequences"
        )
    is_pretraining = found.model and not (found.has_weights or choices.own_data)
    if is_pretraining and not run.teaches_facts and passes > 1.05 * scaling_rules.PASSES_MAX:
        size = scaling_rules.PASSES_MAX * data.tokens / scaling_rules.TOKENS_PER_PARAMETER
        yield Topic.LENGTH.warning(
            f"the run repeats its data {passes:,.0f} times, so the model may only memorize"
            f" it. This data suits about {size:,.0f} parameters: add text, choose a smaller model,"
            f" or use `murmura new PATH --epochs {scaling_rules.PASSES_MAX}`"
        )


def _optimizer_advice(run: RunSpec, choices: Choices, found: Findings) -> Iterator[Note]:
    name = _OPTIMIZERS[run.optimizer.kind]
    text = f"Optimizer: {name} with a learning rate of {run.optimizer.lr:g}"
    if not choices.lr:
        yield Topic.OPTIMIZER.summary(text)
        return
    lora = run.model.lora
    if found.model:
        found = replace(found, model=run.model.require(HuggingFaceSpec))
    usual = default_rate(replace(choices, rank=lora.rank if lora else 0), found)
    yield Topic.OPTIMIZER.summary(f"{text} (the default is {usual:g})")
    factor = round(max(choices.lr / usual, usual / choices.lr), 1)
    if factor >= _UNUSUAL_RATE_FACTOR:
        side, risk = ("above", "diverge") if choices.lr > usual else ("below", "learn little")
        trained = "adapters" if lora else "all weights"
        yield Topic.OPTIMIZER.warning(
            f"this learning rate is {factor:,.0f} times {side} the default for {name} on {trained},"
            f" so the model may {risk}. Omit the rate to use {usual:g}"
        )


def _disk_advice(run: RunSpec, choices: Choices, found: Findings) -> Iterator[Note]:
    if (model := run.model.transformer) is None:
        return
    nodes = info_of(run.mode).nodes_to_start(run) if info_of(run.mode).estimate else 1
    seconds = whole_job_seconds(run, timed_hardware(choices, found.machine, model.width), nodes)
    kept = found.machine.checkpoints_kept
    use = DiskUse.of(run, model, kept, memory=found.machine.memory, seconds=seconds)
    yield Topic.DISK.summary(
        f"Disk: about {size_text(use.state_bytes)} for the run at its peak,"
        f" and up to {size_text(use.result_bytes)} for the result"
    )
    if use.state_bytes > (free := found.machine.free_disk_bytes):
        yield Topic.DISK.warning(
            f"the state directory has only {size_text(free)} free. Free some space, or choose"
            " another disk with `murmura new PATH --state-dir DIR`"
        )


def _busy_gpu_warning(run: RunSpec, found: Findings) -> Iterator[Note]:
    machine = found.machine
    need = largest_need(run, machine.memory)
    if need and machine.free_gpu_bytes < need.gpu_bytes <= machine.memory.gpu_bytes:
        yield Topic.MEMORY.warning(
            f"other programs leave {machine.free_gpu_bytes / 2**30:.1f} GB of the GPU's memory, and"
            f" the run needs {need.gpu_bytes / 2**30:.1f} GB, so the node waits for the GPU."
            " To plan for less, use `murmura new PATH --gpu-memory SIZE`"
        )


def _validation_advice(run: RunSpec, data: Dataset) -> Iterator[Note]:
    if run.validates and not data.is_plain_text:
        yield Topic.VALIDATION.summary(f"Held out for the score: {data.validation_sequences:,}")
    samples = run.training.evaluation_samples
    if run.validates and samples < min(_FEW_SAMPLES, data.validation_sequences):
        yield (
            Topic.VALIDATION.detail(
                f"To save time, this short run's validation loss covers {samples} of"
                f" {data.validation_sequences:,} sequences; `murmura eval` gives a better estimate"
            )
        )


def _sharing_advice(choices: Choices, *, pretrained: bool) -> Iterator[Note]:
    if choices.experts:
        yield (
            Topic.MEMBERS.detail(
                "Experts suit members with different subjects. On alike data, averaging is better:"
                " `murmura new PATH --own-data`"
            )
        )
    elif choices.own_data:
        if not choices.members:
            yield Topic.MEMBERS.summary(
                "Training starts at once (`murmura new PATH --own-data --members N` waits for others)"
            )
        if pretrained:
            yield (
                Topic.MEMBERS.detail(
                    "Averaging suits members with alike data. If their subjects differ, or they are not"
                    " online together, prefer `murmura new PATH --model MODEL --experts`"
                )
            )
