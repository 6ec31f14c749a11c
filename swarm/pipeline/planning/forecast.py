"""The memory forecast for each stage of a pipeline. Does not import torch."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.models import footprint
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.inputs.models.footprint import parameters_of
from murmura.swarm.mode_info import Forecast
from murmura.swarm.pipeline.transfer.shapes import sent_bytes_max, stage_cut
from murmura.swarm.whole_model.forecast import with_layers

_GROUP_BYTES_MAX: Final = 1 << 30
"""Larger groups would save an auditor little time."""


def forecast(run: RunSpec) -> tuple[Forecast, ...]:
    """Return each stage's memory forecast, or () for a model whose size only its own code can compute."""
    if run.model.transformer is None:
        return ()
    return tuple(
        replace(forecast_of(run, stage_cut(run, stage)), name=f"stage {stage}", stage=stage)
        for stage in range(pipeline_of(run).stages)
    )


def forecast_of(run: RunSpec, cut: Cut) -> Forecast:
    """Return the memory forecast for a stage with these layers."""
    model = run.model.transformer
    assert model is not None
    vector = footprint.trained_parameters(model, cut) * DTYPE_BYTES[model.dtype]
    weights = footprint.frozen_bytes(model, cut) + vector
    if model.adapters:
        weights += vector  # their initial values
    if run.training.rehearsal:
        weights += footprint.untuned_bytes(model, cut)
    device = weights + 2 * vector  # the accumulated gradient, and that of the current call
    device += model.buffer_bytes
    host = int((1 + footprint.optimizer_vectors(run.optimizer)) * vector)  # and the reduced one
    host += footprint.copied_bytes(vector)
    activations = footprint.Activations.of(model, cut)
    tokens = run.training.batch * run.sample_tokens_max
    microbatch = tokens // pipeline_of(run).microbatches
    most = activations.size(microbatch if cut.is_last else tokens, footprint.Savings())
    part = Forecast(
        "a stage",
        parameters_of(model, cut),
        memory_bytes=device + host,
        device_bytes=device,
        # The optimizer step stays on the host.
        host_bytes=max(weights + footprint.loading_bytes(model), host + 2 * vector),
        activation_bytes_min=activations.size_within(microbatch, 0),
        activation_bytes_max=most + footprint.widened_bytes(model, cut),
        trainer_bytes=_retained_bytes(run),
        is_last_stage=cut.is_last,
        microbatch_samples=pipeline_of(run).samples,
    )
    return with_layers(part, model, cut, state_bytes=host + 2 * vector)


def layer_groups(run: RunSpec, stage: int, memory_bytes: int) -> list[Cut]:
    """Divide a stage into the groups of layers that an auditor loads in turn; none if a layer is too large."""
    whole = stage_cut(run, stage)
    if run.model.transformer is None:
        return [whole]

    def group(start: int, stop: int) -> Cut:
        is_first = whole.is_first and start == whole.layers.start
        return Cut(range(start, stop), is_first, whole.is_last and stop == whole.layers.stop)

    def size(cut: Cut) -> int:
        found = forecast_of(run, cut)
        return found.device_bytes + found.activation_bytes_min

    groups: list[Cut] = []
    for layer in whole.layers:
        longer = group(groups[-1].layers.start, layer + 1) if groups else None
        if longer and size(longer) <= min(memory_bytes, _GROUP_BYTES_MAX):
            groups[-1] = longer
        else:
            groups.append(group(layer, layer + 1))
    return groups if max(map(size, groups)) <= memory_bytes else []


def _retained_bytes(run: RunSpec) -> int:
    """Return a trainer's share of the tensors that are kept until a step commits, with one node per stage."""
    pipeline = pipeline_of(run)
    boundary = sent_bytes_max(run)
    microbatch = 2 * (pipeline.stages - 1) * boundary
    microbatch += footprint.batch_bytes(pipeline.model, pipeline.samples)
    return microbatch * -(-pipeline.microbatches // pipeline.stages)
