"""The memory that a whole model takes on each node. No torch here."""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import Final

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import Transformer
from murmura.protocols.verification.audit import KEPT_MAX
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.models import footprint, residency
from murmura.swarm.inputs.models.classifier_sizes import ClassifierSizes, SampleShape
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.mode_info import Forecast

AUDIT_VECTORS: Final = (KEPT_MAX + 2) + 3 * (KEPT_MAX + 1) + 3
"""In a verified run: past outer states; the update, received inputs and mean of each kept exchange
and the current one; and what one check recomputes and downloads."""


def trained_numbers(run: RunSpec) -> int:
    """Count the trained parameters; 0 if only the model's own code can."""
    model = run.model.transformer
    return footprint.trained_parameters(model, footprint.whole(model)) if model else 0


def _of_classifier(run: RunSpec, sizes: ClassifierSizes) -> Forecast:
    parameters, features = sizes
    vectors = 2 + footprint.optimizer_vectors(run.optimizer)
    vectors += (vectors + AUDIT_VECTORS) * run.security.verify + run.traits.host_vectors
    size = DTYPE_BYTES[run.model.dtype]
    activations = size * features * run.training.batch  # a batch is computed at once
    return Forecast(
        "the whole model",
        parameters,
        memory_bytes=int(vectors * size * parameters),
        activation_bytes_min=activations,
        activation_bytes_max=activations,
        worker_bytes=0 if run.security.verify else 2 * size * parameters,
    )


def forecast(run: RunSpec) -> tuple[Forecast, ...]:
    """Return what a peer takes; () for a model that only its own code can count."""
    # Images may be larger, which is checked when they are read.
    if sizes := model_kind(run.model).classifier_sizes(SampleShape(*run.data.smallest_shape)):
        return (_of_classifier(run, sizes),)
    if (model := run.model.transformer) is None:
        return ()
    cut = footprint.whole(model)
    vector = trained_numbers(run) * DTYPE_BYTES[model.dtype]
    weights = footprint.frozen_bytes(model, cut) + vector
    if model.adapters:
        weights += vector  # their initial values
    trains = not run.is_zeroth_order  # with a gradient and an optimizer
    worker = weights + trains * vector
    worker += footprint.temporary_bytes(model, cut) + model.buffer_bytes
    device = worker + trains * footprint.optimizer_bytes(model, run.optimizer)
    shared = int(run.traits.host_vectors * vector) + footprint.copied_bytes(vector)
    shared += footprint.batch_bytes(model, run.training.batch)
    if run.security.verify:  # a second learner recomputes other members' work
        shared += device + AUDIT_VECTORS * vector
    activations = footprint.Activations.of(model, cut)
    if not trains:  # no layer's activations are kept
        activations = replace(activations, layers=0)
    budget = None if run.security.verify else sys.maxsize
    tokens = run.training.batch * run.sample_tokens_max
    microbatch = max(run.sample_tokens_max, footprint.microbatch_tokens(model, budget, on_cpu=True))
    most = activations.size(min(microbatch, tokens), footprint.Savings())
    # Members of a verified run must compute alike, so none adapts its steps to its memory.
    least = most if run.security.verify else activations.size_within(run.sample_tokens_max, 0)
    most += 0 if run.security.verify else footprint.widened_bytes(model, cut)
    part = Forecast(
        "the whole model",
        footprint.parameters_of(model, cut),
        memory_bytes=device + shared,
        device_bytes=device,
        # The model is loaded on the host, and swapped there to evaluate other parameters.
        host_bytes=max(weights + footprint.loading_bytes(model), shared + vector),
        activation_bytes_min=least,
        activation_bytes_max=most,
        gpu_activation_bytes_max=activations.size(tokens, footprint.Savings()),
        worker_bytes=0 if run.security.verify else worker,
    )
    if not run.security.verify:
        part = with_layers(part, model, cut, state_bytes=shared + vector)
    return (_with_lean_experts(part, run, model, shared) if run.has_lean_experts else part,)


def with_layers(part: Forecast, model: Transformer, cut: Cut, *, state_bytes: int) -> Forecast:
    """Add what streaming changes. `state_bytes` is what the host needs once the part is loaded."""
    size = residency.layer_bytes(model)
    layers = len(cut.layers)
    if not size or layers <= residency.SLOTS:
        return part
    loading = footprint.frozen_bytes(model, cut) - layers * size + footprint.loading_bytes(model)
    host_bytes = max(state_bytes, loading)
    return replace(part, layers=layers, layer_bytes=size, streaming_host_bytes=host_bytes)


def _with_lean_experts(part: Forecast, run: RunSpec, model: Transformer, shared: int) -> Forecast:
    """The experts have no gradient, and a large outer state is in files. It uses one device."""
    weights = footprint.trained_bytes(model, run.optimizer)
    gradient = 4 * (model.parameters - footprint.lean_parameters(model, run.optimizer))
    device = weights + gradient + footprint.optimizer_bytes(model, run.optimizer)
    device += footprint.temporary_bytes(model, footprint.whole(model))
    device += footprint.lean_working_bytes(model)
    vector = 4 * model.parameters
    shared -= max(0, footprint.OUTER_VECTORS * vector - footprint.copied_bytes(vector))
    shared += weights  # they wait on the host while other parameters are evaluated
    loading = weights + footprint.lean_loading_bytes(model)
    return replace(
        part,
        memory_bytes=max(loading, device + shared),
        device_bytes=device,
        host_bytes=max(loading, shared),
        worker_bytes=0,
    )
