"""Generates a complete, commented run file of suitable length for a model directory and a text."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

from murmura.node.create.byte_model import (
    PASSES,
    averaging_keys,
    evaluation_keys,
    head_of,
    recipe_key,
    schedule_keys,
    toml,
    work_keys,
)
from murmura.node.create.length import AUTOMATIC, FLOPS_PER_CORE, Length
from murmura.node.create.options import NO_OVERRIDES, Overrides
from murmura.node.create.own_data import OwnData
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.training import Goal
from murmura.swarm.models.footprint import trained_parameters, whole

TUNING_PASSES: Final = 3
"""Passes over the text for a pretrained model, after which it memorizes the text."""
FACT_PASSES: Final = 20
"""Facts must be memorized, however long that takes."""
BATCH: Final = 8
STEPS_MIN: Final = 60
_SHORT_RUN_SAMPLES: Final = 2000
"""Shorter runs learn more with half the batch size. A pipeline needs all its microbatches."""
_ADAPTER_STEPS_MIN: Final = 120
"""In fewer steps an adapter learns little at any rate, so a shortened run gets a smaller batch."""
_STEP_TOKENS: Final = 32_768
_LONG_RUN_STEPS: Final = 1600
"""From this length on, `_rate` no longer falls. A larger batch never leaves a run with fewer."""
_BATCH_MAX: Final = 128
_LORA_RATE: Final = 2e-3
_FULL_RATE: Final = 1e-4
"""For 100 steps with 6 layers of width 768; docs/scaling.md has the sweeps."""
_BYTES_PER_TOKEN: Final = 4
EIGHT_BITS: Final = "state_bits = 8        # saves 6 bytes of memory per parameter\n"
_FACTS: Final = """\
teach = "facts"       # they are memorized, so there is no validation loss; `murmura eval` checks them
evaluate_every = {every}   # steps between the samples in `murmura status`"""


def samples_min(sequences: int, teach: Goal) -> int:
    """Return the length of the shortest default run on this many sequences."""
    samples = STEPS_MIN * min(BATCH, sequences)
    if teach == "facts":
        return sequences * max(FACT_PASSES, math.ceil(samples / sequences))
    return samples


def new_tuned_run(
    name: str,
    data: Mapping[str, Any],
    comments: Sequence[str],
    model: HuggingFaceSpec,
    *,
    has_weights: bool,
    text_bytes: int = 0,
    cores: int,
    stages: int = 0,
    sequences: int = 0,
    tokens: int = 0,
    validation_sequences: int = 2 * BATCH,
    length: Length = AUTOMATIC,
    optimizer_bits: int = 32,
    layers: Sequence[int] = (),
    weights_sha256: str = "",
    own: OwnData | None = None,
    teach: Goal = "skill",
    chosen: Overrides = NO_OVERRIDES,
) -> str:
    """Return the text of a run file.

    Args:
      data, comments, text_bytes, cores: as for `node.create.byte_model.new_run`.
      has_weights: fine-tune the model; otherwise train it from scratch.
      stages: the number of pipeline stages; 0 gives each machine the whole model.
      sequences, tokens: the training data's size; 0 estimates them from `text_bytes`.
      layers, weights_sha256: the keys of `[pipeline]`, if known.
    """
    tokens = tokens or max(1, text_bytes // _BYTES_PER_TOKEN)
    sequences = sequences or max(BATCH, tokens // model.context)
    # Frozen weights have no gradient, which saves a third of the work.
    per_second = cores * FLOPS_PER_CORE / ((4 + 2 * model.trained_share) * model.parameters)
    total = length.in_tokens(
        per_pass=tokens,
        per_second=per_second,
        usual_passes=TUNING_PASSES if has_weights else PASSES,
        least=int(samples_min(sequences, teach) * tokens / sequences),
    )
    samples = total * sequences / tokens
    # Facts are short rows: a step on one or two of them takes almost as long as a step on four.
    shares_facts = teach == "facts" and chosen.members > 1 and not own
    is_halved = samples < _SHORT_RUN_SAMPLES and not (stages or shares_facts)
    usual = BATCH // 2 if is_halved else BATCH
    if has_weights and teach == "skill" and not (stages or own):
        usual = max(usual, _long_run_batch(samples, tokens / sequences))
    if model.lora and teach == "skill" and not stages:
        usual = min(usual, max(1, round(samples / _ADAPTER_STEPS_MIN)))
    batch = chosen.batch or min(sequences, usual)
    steps = math.ceil(samples / batch)
    recipe = recipe_key(data, "fine-tuning" if has_weights else "pretraining")
    origin = "fine-tuned from pretrained weights" if has_weights else "trained from scratch"
    codec = averaging_keys(trained_parameters(model, whole(model)))
    if stages:
        mode = "pipeline"
        table = pipeline_table(stages, batch, layers, weights_sha256, chosen.members)
    elif own:
        mode = own.mode
        table = own.mode_table(steps, total / per_second, codec, pretrained=has_weights)
    else:
        mode = "collective"
        table = f"[collective]\n{chosen.members_key()}{recipe}\n{codec}\n"
    every = max(5, steps // 20)
    if teach == "facts":
        evaluation = _FACTS.format(every=every)
    else:
        evaluation = evaluation_keys(every, batch, None if own else validation_sequences)
    rate = chosen.lr or f"{_rate(model, steps, batch, teach) if has_weights else 1e-3:.2g}"
    return f"""\
{head_of(name, data, comments, mode=mode)}
{model_table(model, origin)}
[training]
{work_keys(data, batch, length.key(total, tokens), steps, total / per_second)}
{evaluation}

[optimizer]
lr = {rate}
weight_decay = {0.01 if has_weights else 0.1}
{schedule_keys(min(100, steps // 10))}
{EIGHT_BITS if optimizer_bits == 8 else ""}
{table}"""


def model_table(model: HuggingFaceSpec, origin: str) -> str:
    """Return `[model]`, with a comment on the origin of its weights."""
    return f"""\
[model]               # {model.parameters / 1e6:,.1f} million parameters; {origin}
kind = "huggingface"
folder = {toml(model.folder)}   # local path; does not affect the run ID
sha256 = {toml(model.sha256)}   # hash of the config, tokenizer and weights
files = {model.files}             # format version of the hash; not a count
parameters = {model.parameters}
layers = {model.layers}
width = {model.width}
vocabulary = {model.vocabulary}
tied = {toml(model.tied)}          # {"input and output embeddings share weights" if model.tied else "input and output embeddings are separate"}
context = {model.context}         # longest sequence in tokens
{_adapters(model)}"""


def _long_run_batch(samples: float, sequence_tokens: float) -> int:
    """Return the sequences per step that fill several GPUs, as far as the run has steps to spare."""
    return int(min(_STEP_TOKENS / sequence_tokens, samples / _LONG_RUN_STEPS, _BATCH_MAX))


def _rate(model: HuggingFaceSpec, steps: int, batch: int, teach: Goal) -> float:
    """Larger models and longer runs need lower rates."""
    if teach == "facts" and model.lora:
        # A longer run has more facts, not more passes, and a larger batch gives each less weight.
        by_run = math.sqrt(min(batch, BATCH) / (BATCH // 2))
    else:
        by_run = max(0.25, min(1.0, math.sqrt(100 / steps)))
    by_depth = min(1.0, math.sqrt(6 / model.layers))
    return (
        (_LORA_RATE * by_depth if model.lora else _FULL_RATE) * min(1.0, 768 / model.width) * by_run
    )


def _adapters(model: HuggingFaceSpec) -> str:
    if model.lora is None:
        return ""
    return f"""\
base_bits = {model.base_bits}        # bits per frozen weight; 8 and 4 save memory and lose some accuracy

[model.lora]          # the base model is frozen; only low-rank adapters are trained
rank = {model.lora.rank}
alpha = {model.lora.alpha}
targets = {toml(model.lora.targets)}
"""


def pipeline_table(
    stages: int, batch: int, layers: Sequence[int], weights_sha256: str, members: int
) -> str:
    keys = f"layers = {list(layers)}   # in each stage\n" if layers else ""
    if weights_sha256:
        keys += f'weights_sha256 = "{weights_sha256}"   # lets a node download only its stage\n'
    if members > stages:
        keys += f"replicas_to_start = {members // stages}   # of each stage\n"
    return f"""\
[pipeline]
stages = {stages}            # minimum number of nodes; more nodes increase throughput
{keys}microbatches = {batch}      # microbatches per step
direct = true         # stages exchange activations directly instead of through one node
rebalance_s = 300     # how often nodes may move to the slowest stage, in seconds
# activations = "int8"  # reduces activation traffic to a quarter; "bfloat16" halves it
"""
