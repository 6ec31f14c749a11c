"""Validates a run's model directory against its spec before training."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import torch

from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.files import digest_of
from murmura.protocols.run.model import LoraSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.adapters import add_adapters, linear_layers
from murmura.swarm.inputs.huggingface.attention import bound_attention
from murmura.swarm.inputs.huggingface.causal_lm import CausalLm, count_nf4, outline, stored_config
from murmura.swarm.inputs.huggingface.cutting import cut_network
from murmura.swarm.inputs.huggingface.hub import name_of
from murmura.swarm.inputs.huggingface.mixture import mixture_of
from murmura.swarm.inputs.huggingface.network import bare, count_parameters
from murmura.swarm.inputs.huggingface.stored import StoredTensors
from murmura.swarm.inputs.model_files.config import check_spec, counts_of, open_config
from murmura.swarm.inputs.model_files.folder import check_files, files_in, has_weights, weight_files
from murmura.swarm.inputs.model_files.formats import Format
from murmura.swarm.inputs.model_files.limits import check_sequence
from murmura.swarm.inputs.models.cut import Cut

if TYPE_CHECKING:
    from transformers import PreTrainedConfig

_CONTEXT: Final = 256


def describe(
    folder: Path, *, tied: bool | None = None, rank: int = 0, files: Literal[1, 2, 3] = 1
) -> tuple[HuggingFaceSpec, bool]:
    """Return the spec of a model directory, and whether it has weights. Raises DataError.

    Args:
      tied: False for a pipeline, whose first and last stage each have a matrix. None follows the files.
      rank: LoRA rank. 0 trains the whole model.
      files: The run's `model.files`.
    """
    named = files_in(folder, files)
    if files > 1 and (name := name_of(folder)) and not has_weights(folder):
        raise DataError(
            f"{name} has no safetensors weights, and other formats such as .bin can contain code: load"
            " it with transformers, write it with save_pretrained, and pass that directory. To train"
            " it from scratch, pass a directory with only its config and tokenizer"
        )
    config = stored_config(folder, tied=tied, files=files)
    StoredTensors(weight_files(folder, files)).check()
    counts = counts_of(config)
    seen = getattr(config, "max_position_embeddings", None) or _CONTEXT
    spec = HuggingFaceSpec(
        kind="huggingface",
        folder=str(folder),
        sha256=digest_of(named),
        files=files,
        parameters=count_parameters(config),
        nf4_parameters=count_nf4(folder, files),
        context=min(_CONTEXT, int(seen)),
        layers=counts["layers"],
        width=counts["width"],
        vocabulary=counts["vocabulary"],
        tied=bool(config.tie_word_embeddings),
        lora=_adapters_for(config, rank) if rank else None,
    )
    return spec, has_weights(folder, files)


def _adapters_for(config: PreTrainedConfig, rank: int) -> LoraSpec:
    with torch.device("meta"):
        network = bare(config)
        lora = LoraSpec.of_rank(rank, linear_layers(network), mixture_of(network))
        add_adapters(network, lora)  # reject an unsupported model early
    return lora


def stage_outline(spec: HuggingFaceSpec, cut: Cut) -> CausalLm:
    """Build a pipeline stage on the meta device, without reading weights. Raises DataError."""
    check_config(spec, Path(spec.folder))
    with torch.device("meta"):
        network = bare(open_config(Path(spec.folder), tied=spec.tied))
        stage = CausalLm(network) if cut.is_first and cut.is_last else cut_network(network, cut)
        if spec.lora is not None:
            add_adapters(stage.network, spec.lora)
    return stage


def check_model(spec: HuggingFaceSpec) -> Path:
    """Verify the model's files and config against the run, and return its directory. Raises DataError."""
    if not spec.folder:
        raise DataError(
            "this run's model is not on this machine: point the `model` setting (`murmura run --model DIR`) at it"
        )
    folder = Path(spec.folder).expanduser()
    check_files(folder, spec.sha256, spec.files)
    check_config(spec, folder)
    return folder


def check_config(spec: HuggingFaceSpec, folder: Path) -> None:
    """Check an untrusted config against the run and the limits, before memory is taken. Raises DataError."""
    config = open_config(folder, tied=spec.tied)
    check_spec(config, spec)
    network = outline(config)
    if (found := sum(parameter.numel() for parameter in network.parameters())) != spec.parameters:
        raise DataError(
            f"the run says that its model has {spec.parameters:,} parameters; its config gives {found:,} with the"
            " transformers that is installed here"
        )
    if spec.mixture is not None and replace(spec.mixture, balance=0.0) != mixture_of(network):
        raise DataError(
            "[model.mixture] differs from the model's config: `murmura new` writes the right table"
        )
    if bool(spec.nf4_parameters) != (Format.of(folder).method == "nf4"):
        raise DataError(
            "model.nf4_parameters contradicts the model's config: `murmura new` writes the right table"
        )
    if spec.has_balance and not hasattr(config, "output_router_logits"):
        raise DataError(f"model.mixture.balance: a {config.model_type!r} model has no such loss")
    bound_attention(network)
    check_sequence(network, spec.context)
