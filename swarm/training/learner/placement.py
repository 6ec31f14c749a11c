"""Streams the frozen layers of a model or a stage that its device cannot hold."""

from __future__ import annotations

import logging

import torch
from torch import nn

from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.models.contract import StageModule
from murmura.swarm.inputs.models.residency import Residency, layer_source
from murmura.swarm.runtime.hosting.device import free_bytes, tensor_core_dtype

log = logging.getLogger(__name__)


def with_streaming(
    run: RunSpec, module: nn.Module, device: str, spare_bytes: int | None
) -> nn.Module:
    """Prepare a whole model, which is still on the host, for its device."""
    if isinstance(module, StageModule) and (model := run.model.transformer):
        is_mixed = tensor_core_dtype(torch.device(device)) is not None
        stream(module, Residency.of_whole(run, model, is_mixed=is_mixed), device, spare_bytes)
    return module


def stream(module: StageModule, residency: Residency, device: str, spare_bytes: int | None) -> None:
    """`spare_bytes` is as for `Residency.streamed_layers`."""
    layers = 0 if device == "cpu" else residency.streamed_layers(free_bytes(device), spare_bytes)
    module.stream(torch.device(device), layers)
    if module.streamed_layers:
        source = layer_source(on_gpu=device != "cpu")
        log.info("streaming frozen layers from %s: layers=%d", source, module.streamed_layers)
