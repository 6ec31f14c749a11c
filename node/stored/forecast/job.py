"""The time of a whole job: its start, its training, watching it, and its end. Pure arithmetic."""

from __future__ import annotations

import math
from typing import Final

from murmura.node.modes import info_of
from murmura.node.stored.forecast.hardware import FLOPS_PER_CORE, FlopRate, Hardware
from murmura.protocols.learning.evidence import ROWS_MIN
from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import Transformer
from murmura.swarm.inputs.models.footprint import NF4_BITS
from murmura.swarm.runtime.planning import watching
from murmura.swarm.runtime.planning.sample_cost import mean_tokens, token_flops, work_tokens

DOWNLOAD_SPEEDUP: Final = 5.0
"""A home link's download, relative to its upload."""
_FILE_BYTES: Final = 5e9
"""The usual limit of a published weight file. A member fetches each of its files whole."""
_PROGRAM_S: Final = 8.0
"""Creating the run, starting a node with torch, exporting and exiting."""
_LIBRARIES_S: Final = 12.0
"""What the Hugging Face libraries add to that."""
_PARAMETERS_PER_S: Final = 1e8
"""Hashing and loading a model that is on the disk already.

A run does not say whether its files are MXFP4 or FP8. Those save about as much hashing as widening adds.
"""
_QUANTIZED_PER_CORE_S: Final = {4: 7e7, 8: 2e8}
"""Parameters, by `base_bits`. Measured with `benchmarks.loading`."""
_QUANTIZED_PER_S_MAX: Final = 7e8
"""Assumed for a GPU or many cores, which wait for copies and for the cache's checksums."""
_ASSUMED_CORES: Final = 4
_GROUP_S: Final = 8.0
"""Members find each other, and agree on the end."""
_ANSWER_TOKENS: Final = 64
"""The slowest answer in a batch of an untuned model usually reaches this limit."""
_DECODING_COST: Final = 2.0
"""Of a generated token, relative to one that is read."""


def job_seconds(
    run: RunSpec, training_s: float, nodes: int = 1, hardware: Hardware | None = None
) -> float:
    """Return the time from `murmura new` to the exit, without downloads, given that of the steps."""
    return (
        _fixed_seconds(run, nodes, hardware) + training_s + watching_seconds(run, training_s, nodes)
    )


def download_bytes(run: RunSpec) -> int:
    """Return what a member downloads of a base model in 16 bits or NF4: all, or a stage's files."""
    model = run.model.transformer
    if model is None or not run.model.directory:
        return 0
    bits = 16 * (model.parameters - model.nf4_parameters) + NF4_BITS * model.nf4_parameters
    share = bits / 8 / max(1, info_of(run.mode).stages(run))
    return int(min(bits / 8, share + _FILE_BYTES))


def download_seconds(run: RunSpec, hardware: Hardware) -> float:
    return download_bytes(run) / (DOWNLOAD_SPEEDUP * hardware.upload_bytes_s)


def watching_seconds(run: RunSpec, training_s: float, nodes: int = 1) -> float:
    """Return the time of validation, samples and the final score."""
    share = _validation_share(run, nodes)
    if run.data.is_text and run.training.evaluate_every:
        share += watching.SAMPLE_SHARE
    score_s = min(watching.score_share(run) * training_s, 2 * watching.SCORE_PART_S_MAX)
    score_s = max(score_s, _evidence_share(run, nodes) * training_s)
    return share * training_s + (score_s if run.has_conversations else 0.0)


def _fixed_seconds(run: RunSpec, nodes: int, hardware: Hardware | None) -> float:
    seconds = _PROGRAM_S + (_GROUP_S if nodes > 1 else 0.0)
    if run.model.directory and (model := run.model.transformer):
        parts = max(1, info_of(run.mode).stages(run))
        seconds += _LIBRARIES_S + model.parameters / parts / _PARAMETERS_PER_S
        if per_core := _QUANTIZED_PER_CORE_S.get(model.base_bits):
            rate = min(per_core * _equivalent_cores(hardware), _QUANTIZED_PER_S_MAX)
            seconds += (model.parameters - model.nf4_parameters) / parts / rate
    return seconds


def _equivalent_cores(hardware: Hardware | None) -> float:
    """Return the speed of the slowest machine, in CPU cores."""
    if hardware is None or not isinstance(hardware.compute, FlopRate):
        return _ASSUMED_CORES
    return min(hardware.compute.flops) / FLOPS_PER_CORE


def _evidence_share(run: RunSpec, nodes: int) -> float:
    """Return the time of the rows that the score must ask, relative to that of training.

    The run does not say whether a skill's answers must be generated, so that is left out.
    """
    if (model := run.model.transformer) is None:
        return 0.0
    tokens = 2 * mean_tokens(run)  # before and after tuning
    if run.teaches_facts:  # the tuned model's answers are settled by reading them
        tokens += mean_tokens(run) + _DECODING_COST * _ANSWER_TOKENS
    info = info_of(run.mode)
    staged = bool(info.stages(run))
    members = nodes if staged or info.shares_work(run) else 1  # each scores for itself
    return _forward_share(run, model, members * ROWS_MIN * tokens, staged=staged)


def _validation_share(run: RunSpec, nodes: int) -> float:
    """Return validation's computation relative to that of training; 0 if it is unknown."""
    model = run.model.transformer
    if model is None or not run.validates:
        return 0.0
    training = run.training
    info = info_of(run.mode)
    staged = bool(info.stages(run))
    steps = max(1, training.steps - run.first_step)
    members = nodes if staged or info.shares_work(run) else 1
    count = 1 + math.ceil(steps / training.evaluate_every)
    count += watching.repeated_evaluations(members, staged=staged)
    validated = count * training.evaluation_samples * mean_tokens(run)
    validated *= run.objective.forward_passes
    return _forward_share(run, model, validated, staged=staged)


def _forward_share(run: RunSpec, model: Transformer, tokens: float, *, staged: bool) -> float:
    steps = max(1, run.training.steps - run.first_step)
    trained = steps * run.training.batch * work_tokens(run, staged=staged)
    return tokens * 2 * model.active_parameters / (trained * token_flops(model))
