"""LoRA (arXiv:2106.09685): the base model is frozen, and the run trains low-rank adapters.

They are saved in `peft`'s format: `adapter_config.json` and `adapter_model.safetensors`.
"""

from __future__ import annotations

import json
import math
import re
import shutil
import warnings
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast
from unittest import mock

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file, save, save_file
from torch import Tensor, nn

from murmura.protocols.run.model import COMMIT, EXPERTS, LoraSpec, is_expert_target
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.base_model import resolve_base
from murmura.swarm.inputs.huggingface.causal_lm import untie
from murmura.swarm.inputs.huggingface.experts import separate_adapters
from murmura.swarm.inputs.huggingface.foreign_adapters import check_copies, suffixes, targets_for
from murmura.swarm.inputs.huggingface.frozen import FrozenWeight
from murmura.swarm.inputs.huggingface.hub import name_of
from murmura.swarm.inputs.huggingface.row_masks import train_only
from murmura.swarm.inputs.huggingface.weights import end_names
from murmura.swarm.inputs.model_files.composite import DECODER, composite_name, text_name
from murmura.swarm.inputs.model_files.config import open_composite
from murmura.swarm.inputs.model_files.folder import ADAPTER_CONFIG as ADAPTER_CONFIG
from murmura.swarm.inputs.model_files.folder import ADAPTER_WEIGHTS as ADAPTER_WEIGHTS
from murmura.swarm.inputs.model_files.folder import is_partial, read_json
from murmura.swarm.inputs.model_files.offline import offline
from murmura.swarm.inputs.models.footprint import EMBEDDINGS, HEADS
from murmura.swarm.inputs.models.initial import fill_uniform
from murmura.swarm.runtime.hosting.device import device_of
from murmura.swarm.runtime.state.files import replacing, write_all

if TYPE_CHECKING:
    from peft import LoraConfig

_NAME: Final = "default"
_PREFIX: Final = "base_model.model."
"""Prefix of the model's parameter names in such a file."""
_MATRIX: Final = re.compile(r"\.lora_(embedding_)?[AB]\b")
_STATE_SPACE: Final = ("falcon_h1", "falcon_mamba", "mamba", "mamba2", "nemotron_h")
"""They read the weights of `dt_proj` and `out_proj` directly, which would bypass adapters."""
_ENCODERS: Final = r"model\.(?!language_model\.|layers\.|embed_tokens).*"
"""Matches the modules of a checkpoint's encoders, whose layers may be named like the text model's."""
_SEED: Final = 0
"""Shared even by peers with their own seeds: differently initialized factors cannot be averaged."""
_KEYS: Final = {"r": "rank", "lora_alpha": "alpha", "target_modules": "targets"}
"""`peft`'s names for the run's settings."""
_SELECTING: Final = ("exclude_modules", "layers_pattern", "layers_to_transform")
"""Further settings that choose the adapted layers."""
_PATTERNS: Final = ("rank_pattern", "alpha_pattern")
"""Settings for single layers. Only those of `_expert_patterns` are supported."""
_WITHOUT_EFFECT: Final = frozenset(
    (
        "auto_mapping",
        "base_model_name_or_path",
        "fan_in_fan_out",
        "inference_mode",
        "lora_dropout",
        "megatron_core",
        "peft_type",
        "peft_version",
        "qalora_group_size",
    )
)
"""Settings that do not change what loaded adapters compute."""
_PLAIN: Final[dict[str, tuple[Any, ...]]] = {
    "bias": ("none",),
    "init_lora_weights": (True, "gaussian", "orthogonal"),  # others also change the base model
    "revision": ("main",),
    "task_type": ("CAUSAL_LM",),
}
"""The values that plain LoRA has. Every other setting, known or not, must be off."""


@offline()
def add_adapters(network: nn.Module, lora: LoraSpec) -> nn.Module:
    """Freeze a model, add adapters that are initially no-ops, and return it. Raises DataError.

    Args:
      network: A `transformers` model or a stage of one. Its parameters are renamed.
    """
    from peft import inject_adapter_in_model

    config = _config(lora)
    # A pipeline stage has placeholders for the layers of other stages.
    absent = [name for name, module in network.named_modules() if isinstance(module, nn.Identity)]
    config.exclude_modules = [name for name in absent if name.endswith(lora.targets)] or None
    try:
        with _injecting():
            inject_adapter_in_model(config, network, adapter_name=_NAME)
    except ValueError as error:
        raise DataError(f"model.lora.targets: {str(error)[:200]}") from error
    initialize_adapters(network, lora)
    separate_adapters(network)
    if lora.token_ids:
        train_only(network, lora.token_ids)
    return network


def initialize_adapters(network: nn.Module, lora: LoraSpec) -> None:
    """Give a model's adapters the initial values that all peers share. Raises DataError."""
    for name, parameter in network.named_parameters():
        if parameter.requires_grad and parameter.device.type != "meta":
            parameter.detach().copy_(initial_matrix(network, lora, name))


def initial_matrix(network: nn.Module, lora: LoraSpec, name: str) -> Tensor:
    """Return the initial value of one of an adapter's two matrices. Raises DataError."""
    matrix = torch.zeros(network.get_parameter(name).shape, device="cpu")
    if ".lora_B." in name or ".lora_embedding_A." in name:
        return matrix
    if ".lora_A." in name:
        deviation = (3.0 * matrix.size(1)) ** -0.5  # as peft draws them
    elif ".lora_embedding_B." in name:
        deviation = 1.0
    else:
        raise DataError(f"model.lora.targets: {name} is not a linear layer or an embedding")
    if (
        lora.token_deviation
        and name.rpartition(".lora_")[0].rpartition(".")[2] in EMBEDDINGS | HEADS
    ):
        deviation = lora.token_deviation
    fill_uniform(matrix, name=name, deviation=deviation, seed=_SEED)
    return matrix


def linear_layers(network: nn.Module) -> tuple[str, ...]:
    """Return the names of the layers that get adapters: all linear layers except the output.

    Fused experts are parameters, such as `experts.down_proj`.
    """
    from transformers.pytorch_utils import Conv1D  # what GPT-2 calls a linear layer

    output = cast("Any", network).get_output_embeddings()
    found = {
        name.rpartition(".")[2]
        for name, module in network.named_modules()
        if isinstance(module, nn.Linear | Conv1D) and module is not output
    }
    experts = {
        EXPERTS + name.rpartition(".")[2]
        for name, parameter in network.named_parameters()
        if parameter.dim() == 3 and name.rpartition(".")[0].endswith(".experts")
    }
    if cast("Any", network).config.model_type in _STATE_SPACE:
        found -= {"dt_proj", "out_proj"}
    return tuple(sorted(found | experts))


@offline()
def merged(network: nn.Module, lora: LoraSpec, adapters: Mapping[str, Tensor]) -> nn.Module:
    """Merge the adapters into the model's weights, and return the model in its original structure."""
    from peft.tuners.lora import LoraModel

    if adapts_ends(network, adapters):
        untie(network)  # or the adapter of one end would change the other as well
    with _injecting():
        tuner = LoraModel(network, _config(lora), _NAME)
        _load(network, adapters)
        return cast("nn.Module", tuner.merge_and_unload())


def adapted(network: nn.Module, lora: LoraSpec, adapters: Mapping[str, Tensor]) -> nn.Module:
    """Like `merged`, but weights that are stored in fewer bits keep their adapters beside them."""
    if not any(isinstance(weight, FrozenWeight) for weight in network.parameters()):
        return merged(network, lora, adapters)
    _load(add_adapters(network, lora), adapters)
    return network


def adapts_ends(network: Any, adapters: Iterable[str]) -> bool:
    """Tell whether any of these adapters belongs to the embedding or the head."""
    prefixes = tuple(f"{name}." for name in end_names(network))
    return any(name.startswith(prefixes) for name in adapters)


class Merger:
    """Like `merged`, one weight at a time. Takes over a network on the meta device. Raises DataError."""

    @offline()
    def __init__(self, network: nn.Module, lora: LoraSpec, adapters: Mapping[str, Tensor]) -> None:
        from peft.tuners.lora import LoraLayer

        paths = {module: path for path, module in network.named_modules()}
        _load(add_adapters(network, lora), adapters)
        self._layers: dict[str, Any] = {
            f"{paths[layer.get_base_layer()]}.{getattr(layer, 'parameter_name', 'weight')}": layer
            for layer in network.modules()
            if isinstance(layer, LoraLayer)
        }

    @torch.no_grad()
    def merged(self, name: str, weight: Tensor) -> Tensor:
        """Return a weight of the base model with its adapter added. Call it once per weight."""
        if (layer := self._layers.pop(name, None)) is None:
            return weight
        owner = layer.get_base_layer()
        attribute = name.rpartition(".")[2]
        placeholder = getattr(owner, attribute)
        result = nn.Parameter(weight.float())
        setattr(owner, attribute, result)
        layer.merge()
        setattr(owner, attribute, placeholder)
        return result.detach()


@offline()
def save_adapters(
    path: Path,
    source: Path,
    lora: LoraSpec,
    adapters: Mapping[str, Tensor],
    *,
    hub_name: str | None = None,
    revision: str = "",
) -> None:
    """Write the two files that `PeftModel.from_pretrained` reads. Raises OSError.

    Args:
      source: the base model's directory.
      adapters: under the names that a network has for them.
      hub_name: the base model's name, if `source` is not in the Hub cache.
      revision: the commit of `hub_name`.
    """
    local = None if is_partial(source) else str(source.resolve())
    config = _config(lora).to_dict() | {
        "base_model_name_or_path": hub_name or name_of(source) or local,
        "revision": revision or None,
        "inference_mode": True,
        "target_modules": [name for name in lora.targets if name not in lora.expert_targets],
    }
    if _loads_with_encoders(source):
        adapters = {composite_name(name): tensor for name, tensor in adapters.items()}
        config["exclude_modules"] = _ENCODERS
    config.pop("auto_mapping", None)  # the key with which peft imports a module
    with replacing(path / ADAPTER_CONFIG) as file:
        write_all(file, json.dumps(config, indent=2, sort_keys=True, default=list).encode() + b"\n")
    tensors = {
        _PREFIX + name.replace(f".{_NAME}", ""): tensor.contiguous()
        for name, tensor in adapters.items()
    }
    save_file(tensors, path / ADAPTER_WEIGHTS, {"format": "pt"})
    shutil.copymode(path / ADAPTER_CONFIG, path / ADAPTER_WEIGHTS)  # safetensors ignores the umask


def _loads_with_encoders(folder: Path) -> bool:
    """Adapters are named for the class that `AutoModelForCausalLM` chooses, if there is one."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES as CLASSES

    config = open_composite(folder)
    return config is not None and not CLASSES.get(config.model_type, "").endswith("ForCausalLM")


class AdapterConfig(NamedTuple):
    lora: LoraSpec
    base: str
    """A path or a Hub name."""
    revision: str


def load_adapters(folder: Path) -> tuple[Path, LoraSpec, dict[str, Tensor]]:
    """Return the base model's directory and the adapters from `save_adapters` or `peft`. Raises DataError."""
    config = read_adapter_config(folder)
    base = find_base(folder, config)
    tensors = _matrices(folder, base)
    return (
        base,
        config.lora,
        {own: tensors[key] for own, key in stored_names(tensors, base).items()},
    )


def adapters_content(folder: Path, config: AdapterConfig) -> bytes:
    """Return the adapters' file, without copies of the base model's weights. Raises DataError."""
    if all(map(_MATRIX.search, _stored_keys(folder))):
        with _reading(folder) as path:
            return path.read_bytes()
    return save(_matrices(folder, find_base(folder, config)), {"format": "pt"})


def read_adapter_config(folder: Path) -> AdapterConfig:
    """Raises DataError unless the adapters are plain or rank-stabilized LoRA."""
    config = _in_our_terms(read_json(folder / ADAPTER_CONFIG))
    revision = str(config.pop("revision")) if COMMIT.fullmatch(str(config.get("revision"))) else ""
    base = str(config.get("base_model_name_or_path") or "")
    is_stabilized = config.pop("use_rslora", False)
    selection = {key: config.pop(key, None) for key in _SELECTING}
    patterns = {key: config.pop(key, None) or {} for key in _PATTERNS}
    keys = _stored_keys(folder)
    setting = _other_kind(config)
    if not _are_in_layers(keys, selection["layers_to_transform"]):
        setting = "layers_to_transform"
    if setting:
        raise _not_plain(folder, setting)
    is_narrowed = any(value not in (None, []) for value in selection.values())
    if not (targets := [] if is_narrowed else _listed_targets(config.get("target_modules"), keys)):
        place = resolve_base(folder, base, revision)
        targets = targets_for(_modules(stored_names(keys, place)), place)
    settings = {ours: config.get(theirs) for theirs, ours in _KEYS.items()}
    if isinstance(ranks := patterns["rank_pattern"], dict) and ranks and not is_stabilized:
        settings["expert_rank"] = next(iter(ranks.values()))
    try:
        lora = decode(LoraSpec, settings | {"targets": targets})
    except SchemaError as error:
        raise DataError(f"the adapters in {folder} cannot be read: {error}") from error
    for key, supported in _expert_patterns(lora).items():
        if patterns[key] != supported:
            raise _not_plain(folder, key)
    if is_stabilized:  # rsLoRA (arXiv:2312.03732) divides alpha by the root of the rank
        lora = replace(lora, alpha=lora.alpha * math.sqrt(lora.rank))
    return AdapterConfig(lora, base, revision)


def find_base(folder: Path, config: AdapterConfig) -> Path:
    """Return the directory of the adapters' base model. Raises DataError."""
    return resolve_base(folder, config.base, config.revision)


def stored_names(keys: Iterable[str], base: Path) -> dict[str, str]:
    """Return the keys of a file of adapters, by the names that a network has for them."""
    names = {_MATRIX.sub(rf"\g<0>.{_NAME}", key.removeprefix(_PREFIX)): key for key in keys}
    if open_composite(base) is not None and any(name.startswith(DECODER) for name in names):
        # The encoders' adapters have no effect on text.
        return {own: key for name, key in names.items() if (own := text_name(name))}
    return names


@contextmanager
def _reading(folder: Path) -> Iterator[Path]:
    try:
        yield folder / ADAPTER_WEIGHTS
    except (SafetensorError, OSError) as error:
        raise DataError(f"the adapters in {folder} cannot be read: {error}") from error


def _stored_keys(folder: Path) -> list[str]:
    with _reading(folder) as path, safe_open(path, "pt") as file:
        return list(file.keys())


def _matrices(folder: Path, base: Path) -> dict[str, Tensor]:
    with _reading(folder) as path:
        tensors = load_file(path)
    names = stored_names(tensors, base)
    if copies := {name: tensors[key] for name, key in names.items() if not _MATRIX.search(key)}:
        check_copies(copies, base)
    return {key: tensor for key, tensor in tensors.items() if _MATRIX.search(key)}


def _modules(names: Iterable[str]) -> set[str]:
    return {name[: found.start()] for name in names if (found := _MATRIX.search(name))}


def _listed_targets(listed: Any, keys: Collection[str]) -> list[Any]:
    """Return the listed targets that have tensors; none if only the base model can tell them."""
    if not isinstance(listed, list):
        return []
    matching = {suffix for module in _modules(keys) for suffix in suffixes(module)}
    if "experts" in matching:  # the tensors of fused experts do not name their targets
        return listed
    is_composite = any(key.startswith(_PREFIX + DECODER) for key in keys)
    has_encoders = any(text_name(key.removeprefix(_PREFIX)) is None for key in keys)
    if is_composite and (has_encoders or "language_model" in str(listed)):
        return []
    return [name for name in listed if str(name) in matching]


def _are_in_layers(keys: Iterable[str], layers: Any) -> bool:
    """`peft` would ignore the tensors of other layers."""
    if layers in (None, []):
        return True
    numbers = set(map(str, layers if isinstance(layers, list) else [layers]))
    return all(found[1] in numbers for key in keys if (found := re.search(r"\.(\d+)\.", key)))


def _in_our_terms(config: dict[str, Any]) -> dict[str, Any]:
    """Undo what `save_adapters` does for experts and encoders."""
    if config.get("exclude_modules") == _ENCODERS:
        config = config | {"exclude_modules": None}
    modules = config.get("target_modules") or []
    experts = config.get("target_parameters")
    if (
        isinstance(modules, list)
        and isinstance(experts, list)
        and all(is_expert_target(str(name)) for name in experts)
    ):
        config = config | {"target_modules": [*modules, *experts], "target_parameters": None}
    return config


def _not_plain(folder: Path, setting: str) -> DataError:
    return DataError(
        f"the adapters in {folder} are of another kind than plain LoRA ({setting[:64]!a} in"
        f" {ADAPTER_CONFIG}): merge them with peft"
    )


def _other_kind(config: Mapping[str, Any]) -> str:
    """Return a setting with which the same matrices would mean something else, or ""."""
    if config.get("peft_type") != "LORA":
        return "peft_type"
    unknown = (key for key in config if key not in _KEYS and key not in _WITHOUT_EFFECT)
    plain: tuple[Any, ...] = (None, False, "", [], {})
    # `0 == False`, but `layers_to_transform: 0` selects a layer.
    return next(
        (
            k
            for k in unknown
            if type(config[k]) is int or config[k] not in (*plain, *_PLAIN.get(k, ()))
        ),
        "",
    )


@torch.no_grad()
def _load(network: nn.Module, adapters: Mapping[str, Tensor]) -> None:
    there = {name: p for name, p in network.named_parameters() if p.requires_grad}
    shapes = {name: parameter.shape for name, parameter in there.items()}
    if shapes != {name: tensor.shape for name, tensor in adapters.items()}:
        raise DataError("these are not the adapters of the whole model")
    device = device_of(network)
    place = "cpu" if device.type == "meta" else device
    values = {name: tensor.float().to(place) for name, tensor in adapters.items()}
    network.load_state_dict(values, strict=False, assign=True)


@contextmanager
def _injecting() -> Iterator[None]:
    """Silence `peft` about GPT-2's transposed matrices and about tied embeddings; both are handled.

    It would also import bitsandbytes, for layers that our models never have. That loads torch's
    compiler, which takes a fifth of a command's start.
    """
    from peft.tuners.lora import model

    checks = "is_bnb_available", "is_bnb_4bit_available"
    absent: dict[str, Any] = dict.fromkeys(checks, lambda: False)
    with warnings.catch_warnings(), mock.patch.multiple(model, create=True, **absent):
        warnings.filterwarnings("ignore", "fan_in_fan_out|.*tie_word_embeddings")
        yield


@offline()
def _config(lora: LoraSpec) -> LoraConfig:
    from peft import LoraConfig

    return LoraConfig(
        r=lora.rank,
        lora_alpha=lora.alpha,
        target_modules=[name for name in lora.targets if name not in lora.expert_targets],
        target_parameters=list(lora.expert_targets) or None,
        task_type="CAUSAL_LM",
        **_expert_patterns(lora),
    )


def _expert_patterns(lora: LoraSpec) -> dict[str, Any]:
    """Return `peft`'s settings for `expert_rank`.

    The first match counts, so in a saved config these keys must sort before `.*\\.gate_up_proj`,
    which `peft` adds for a mixture that also has dense layers.
    """
    keys = [rf".*\.{re.escape(name)}" for name in lora.expert_targets if lora.expert_rank]
    values = (lora.expert_rank, lora.alpha * lora.expert_rank / lora.rank)
    return {name: dict.fromkeys(keys, value) for name, value in zip(_PATTERNS, values, strict=True)}
