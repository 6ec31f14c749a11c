"""Build the model that a run names: whole or one pipeline stage, with its adapters."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from murmura.protocols.run import HuggingFaceSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.adapters import add_adapters
from murmura.swarm.inputs.huggingface.attention import bound_attention
from murmura.swarm.inputs.huggingface.causal_lm import (
    PREFIX,
    WHOLE,
    CausalLm,
    bare,
    build_whole,
    count_parameters,
)
from murmura.swarm.inputs.huggingface.cutting import build_cut
from murmura.swarm.inputs.huggingface.initial_adapters import read_initial
from murmura.swarm.inputs.huggingface.lean import build_lean
from murmura.swarm.inputs.huggingface.mixture import Balance, expert_weights
from murmura.swarm.inputs.huggingface.targets import add_stage_adapters
from murmura.swarm.inputs.model_files.folder import has_weights
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.inputs.models.footprint import UNTUNED_BITS, Activations, widened_bytes

__all__ = ["PREFIX", "WHOLE", "CausalLm", "bare", "build", "build_whole", "count_parameters"]


def build(spec: HuggingFaceSpec, cut: Cut, seed: int, *, is_lean: bool = False) -> CausalLm:
    """Build a stage of the run's model from its local directory. Raises DataError.

    Args:
      is_lean: build a whole mixture with 16-bit experts.
    """
    folder = Path(spec.folder)
    if spec.lora is not None and not has_weights(folder, spec.files):
        raise DataError(f"{folder} has no weights, and adapters need a pretrained base model")
    if is_lean:
        module = build_lean(folder, seed=seed, tied=spec.tied, files=spec.files)
        bound_attention(module.network)
    else:
        module = _load(spec, cut, seed, None if spec.lora is None else spec.base_bits)
    if spec.lora is None:
        module.load_untuned = partial(_load, spec, cut, seed, UNTUNED_BITS)
    elif cut.is_first and cut.is_last:
        add_adapters(module.network, spec.lora)
    else:
        add_stage_adapters(module.network, spec.lora, cut)
    if spec.adapters is not None:
        module.initial_adapters = read_initial(spec, module.network)
        module.network.load_state_dict(module.initial_adapters, strict=False)
    module.activations = Activations.of(spec, cut)
    module.widened_bytes = widened_bytes(spec, cut)
    if expert_weights(module):  # a stage may have only dense layers
        module.balance = Balance.of(spec)
    return module


def _load(spec: HuggingFaceSpec, cut: Cut, seed: int, bits: int | None) -> CausalLm:
    folder = Path(spec.folder)
    if cut.is_first and cut.is_last:
        module = build_whole(folder, seed=seed, tied=spec.tied, files=spec.files, frozen_bits=bits)
    else:
        module = build_cut(folder, cut, seed=seed, files=spec.files, frozen_bits=bits)
    bound_attention(module.network)
    return module
