"""A trained model as the folder that `from_pretrained` reads."""

from __future__ import annotations

import json
import logging
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from murmura.protocols.run import HuggingFaceSpec, TurnsSpec
from murmura.protocols.schema import encode
from murmura.swarm.data.errors import DataError
from murmura.swarm.huggingface.adapters import ADAPTER_CONFIG, merged, save_adapters
from murmura.swarm.huggingface.allowlist import (
    allowed_generation_config,
    allowed_tokenizer_config,
    selects_hub_kernel,
)
from murmura.swarm.huggingface.chat import TEMPLATE, has_template, template_of
from murmura.swarm.huggingface.config import open_config
from murmura.swarm.huggingface.export_config import export_config
from murmura.swarm.huggingface.extra import quietly
from murmura.swarm.huggingface.folder import CONFIG, read_json, small_files_among
from murmura.swarm.huggingface.network import PREFIX, bare, build_whole
from murmura.swarm.huggingface.offline import offline
from murmura.swarm.state.files import replacing, write_all

log = logging.getLogger(__name__)

ABOUT: Final = "murmura.json"
"""Which run the model comes from, beside what other programs read."""
_SHARD: Final = "5GB"
_FILTERS: Final = {
    "generation_config.json": allowed_generation_config,
    "special_tokens_map.json": allowed_tokenizer_config,
    "tokenizer_config.json": allowed_tokenizer_config,
}


@offline()
def save_folder(
    path: Path,
    model: HuggingFaceSpec,
    parameters: Mapping[str, Tensor],
    about: Mapping[str, Any],
    *,
    merge: bool = False,
    turns: TurnsSpec | None = None,
) -> int:
    """Write a model folder, or one with adapters where a run trains those, and return its size in bytes. Raises DataError, OSError.

    Args:
      model: the run's; config and tokenizer are taken from its folder.
      parameters: all that is trained, under the names in the run.
      merge: write the whole model also where adapters are trained.
      turns: it has learned from conversations, with this around their texts.
    """
    if path.exists() and not path.is_dir():
        raise DataError(f"{path} is a file: name a folder for this run's model")
    if path.is_dir() and any(path.iterdir()) and not (path / ABOUT).exists():
        raise DataError(f"{path} holds something else: name a new folder")
    if merge and model.lora is None:
        raise DataError("this run trains the whole model: there is nothing to merge")
    source = Path(model.folder)
    named = {name.removeprefix(PREFIX): tensor for name, tensor in parameters.items()}
    adapts = model.lora is not None and not merge
    _check_export(path, source, adapts=adapts)
    network = None if adapts else _whole(model, named)
    path.mkdir(parents=True, exist_ok=True)
    # First, so that a folder that was broken off is known as ours.
    told = {key: about[key] for key in ("run", "run_id", "step")}
    _write_json(path / ABOUT, told | ({} if turns is None else {"turns": encode(turns)}))
    if network is None:
        assert model.lora is not None
        save_adapters(path, source, model.lora, named)
    else:
        with quietly():
            network.save_pretrained(path, max_shard_size=_SHARD)
        _write_json(path / CONFIG, export_config(source, network))
    _copy_small_files(source, path)
    if turns is not None and not has_template(source):
        (path / TEMPLATE).write_text(template_of(turns), "utf-8")
    return sum(file.stat().st_size for file in path.iterdir() if file.is_file())


def _whole(model: HuggingFaceSpec, named: Mapping[str, Tensor]) -> Any:
    """Return the library's own model with what was trained in it."""
    if model.lora is not None:
        network = build_whole(Path(model.folder), seed=0, tied=model.tied).network
        return merged(network, model.lora, named)
    network = bare(open_config(Path(model.folder), tied=model.tied))
    unknown = network.load_state_dict(dict(named), strict=False).unexpected_keys
    lacking = {name for name, _ in network.named_parameters()} - named.keys()
    if unknown or lacking:
        raise DataError(
            f"these are not the parameters of the whole model: {min([*unknown, *lacking])}"
        )
    return network


def _check_export(path: Path, source: Path, *, adapts: bool) -> None:
    """Refuse an export that would damage the base model, mix two forms, or be unsafe to load."""
    if path.resolve() == source.resolve():
        raise DataError(f"{path} is this run's base model: export to a different directory")
    if (path / (CONFIG if adapts else ADAPTER_CONFIG)).exists():
        held, suffix = ("a full model", "adapters") if adapts else ("LoRA adapters", "merged")
        raise DataError(
            f"{path} already contains an export in another form ({held}): export to a different directory, such as"
            f" {path}-{suffix}, or delete {path} first"
        )
    if adapts and selects_hub_kernel(read_json(source / CONFIG)):
        raise DataError(
            f"loading these adapters would read {source / CONFIG}, which can make transformers download and run"
            " code: use `murmura export --merged`, which writes a filtered config"
        )


def _copy_small_files(source: Path, path: Path) -> None:
    """Copy the tokenizer and the generation settings, keeping only allowed keys."""
    for name in small_files_among([file.name for file in source.iterdir()]):
        if name in _FILTERS:
            try:
                _write_json(path / name, _FILTERS[name](read_json(source / name)))
            except DataError as error:
                log.warning("%s is not copied to the export: %s", name, error)
        elif name != CONFIG:
            shutil.copyfile(source / name, path / name)


def _write_json(path: Path, data: Mapping[str, Any]) -> None:
    with replacing(path) as file:
        write_all(file, json.dumps(data, indent=2).encode() + b"\n")
