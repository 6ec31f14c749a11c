"""The memory that a whole model takes on each node. No torch here."""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import Final

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.run import ConvnetSpec, DigitsSpec, MlpSpec, RunSpec
from murmura.protocols.verification.audit import KEPT_MAX
from murmura.swarm.mode_info import Forecast
from murmura.swarm.models import footprint
from murmura.swarm.models.classifier_sizes import classifier_sizes

_DIGITS: Final = (1, 8, 8, 10)
_PIXEL: Final = (1, 1, 1, 2)
AUDIT_VECTORS: Final = (KEPT_MAX + 2) + 3 * (KEPT_MAX + 1) + 3
"""In a verified run: past outer states; the update, received inputs and mean of each kept exchange
and the current one; and what one check recomputes and downloads."""


def trained_numbers(run: RunSpec) -> int:
    """Count the trained parameters; 0 if only the model's own code can."""
    if not isinstance(run.model, footprint.Transformer):
        return 0
    return footprint.trained_parameters(run.model, footprint.whole(run.model))


def _of_classifier(run: RunSpec, shape: tuple[int, int, int, int]) -> Forecast:
    """Return what an MLP or a convolutional network takes on images of this shape."""
    model = run.model
    assert isinstance(model, MlpSpec | ConvnetSpec)
    parameters, features = classifier_sizes(model, *shape)
    vectors = 2 + footprint.optimizer_vectors(run.optimizer)
    vectors += (vectors + AUDIT_VECTORS) * run.security.verify + run.traits.host_vectors
    size = DTYPE_BYTES[model.dtype]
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
    model = run.model
    if isinstance(model, MlpSpec | ConvnetSpec):
        # The size of other images is unknown until they are read, and is checked then.
        return (_of_classifier(run, (_DIGITS if isinstance(run.data, DigitsSpec) else _PIXEL)),)
    if not isinstance(model, footprint.Transformer):
        return ()
    cut = footprint.whole(model)
    vector = trained_numbers(run) * DTYPE_BYTES[model.dtype]
    weights = footprint.frozen_bytes(model, cut) + vector
    trains = not run.is_zeroth_order  # with a gradient and an optimizer
    worker = weights + trains * vector
    worker += footprint.temporary_bytes(model, cut) + footprint.buffer_bytes(model)
    device = worker + trains * int(footprint.optimizer_vectors(run.optimizer) * vector)
    shared = int(run.traits.host_vectors * vector) + footprint.copied_bytes(vector)
    shared += footprint.batch_bytes(model, run.training.batch)
    if run.security.verify:  # a second learner recomputes other members' work
        shared += device + AUDIT_VECTORS * vector
    activations = footprint.Activations.of(model, cut)
    if not trains:  # no layer's activations are kept
        activations = replace(activations, layers=0)
    budget = None if run.security.verify else sys.maxsize
    tokens = run.training.batch * model.context
    microbatch = max(model.context, footprint.microbatch_tokens(model, budget, on_cpu=True))
    most = activations.size(min(microbatch, tokens), footprint.Savings())
    # Members of a verified run must compute alike, so none adapts its steps to its memory.
    least = most if run.security.verify else activations.size_within(model.context, 0)
    return (
        Forecast(
            "the whole model",
            footprint.parameters_of(model, cut),
            memory_bytes=device + shared,
            device_bytes=device,
            # The model is loaded on the host, and swapped there to evaluate other parameters.
            host_bytes=max(weights, shared + vector),
            activation_bytes_min=least,
            activation_bytes_max=most,
            gpu_activation_bytes_max=activations.size(tokens, footprint.Savings()),
            worker_bytes=0 if run.security.verify else worker,
        ),
    )
