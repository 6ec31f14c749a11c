"""Check a run's LoRA targets against its model, without loading weights."""

from __future__ import annotations

import warnings
from dataclasses import replace
from pathlib import Path

import torch
from torch import nn

from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.model import LoraSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.adapters import add_adapters, linear_layers
from murmura.swarm.inputs.huggingface.causal_lm import bare
from murmura.swarm.inputs.huggingface.cutting import cut_network
from murmura.swarm.inputs.model_files.config import open_config
from murmura.swarm.inputs.models.cut import Cut, cut_for


def check_targets(model: HuggingFaceSpec) -> None:
    """Refuse a target that matches nothing, which `peft` would ignore. Raises DataError."""
    if model.lora is None:
        return
    with torch.device("meta"):
        network = _network(model)
        names = [f".{name}" for name, _ in network.named_modules()]
        for target in model.lora.targets:
            if any(name.endswith(f".{target}") for name in names):
                continue
            try:  # `peft` also knows the former names of fused expert layers
                add_adapters(_network(model), replace(model.lora, targets=(target,)))
            except DataError as error:
                raise DataError(
                    f"model.lora.targets: {target!a} matches no layer of the model, whose linear"
                    f" layers include {', '.join(linear_layers(network))}"
                ) from error
        add_adapters(network, model.lora)


def check_stage_targets(model: HuggingFaceSpec, stages: int, layers: tuple[int, ...] = ()) -> None:
    """Refuse targets that leave a pipeline stage with nothing to train. Raises DataError."""
    if model.lora is None or stages == 1:
        return
    for stage in range(stages):
        with torch.device("meta"):
            cut = cut_for(model, stages=stages, stage=stage, layers=layers)
            add_stage_adapters(cut_network(_network(model), cut).network, model.lora, cut)


def add_stage_adapters(network: nn.Module, lora: LoraSpec, cut: Cut) -> None:
    """Add adapters to one stage of a pipeline. Raises DataError."""
    try:
        with warnings.catch_warnings():
            # A stage may have no experts.
            warnings.filterwarnings("ignore", "target_parameters=|.*_pattern keys did not match")
            add_adapters(network, lora)
    except DataError as error:
        raise DataError(
            f"model.lora.targets: the pipeline stage with layers {cut.layers.start} to"
            f" {cut.layers.stop - 1} cannot train {list(lora.targets)!a}: every stage needs a"
            f" target, such as {', '.join(linear_layers(network))}"
        ) from error


def _network(model: HuggingFaceSpec) -> nn.Module:
    return bare(open_config(Path(model.folder).expanduser(), tied=model.tied))
