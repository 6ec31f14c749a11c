"""Ties adapters to the weights on which they were trained. A path or a Hub name may come to hold others."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.files import digest_of
from murmura.protocols.run.model import COMMIT
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.hub import find_fetched, find_revision, is_hub_name, name_of
from murmura.swarm.inputs.model_files.folder import (
    ABOUT,
    ADAPTER_CONFIG,
    CONFIG,
    files_in,
    is_partial,
    is_weight_file,
    read_about,
)
from murmura.swarm.inputs.model_files.formats import Format
from murmura.swarm.inputs.model_files.moved import new_model_places

_HASH: Final = "base_weights_sha256"
"""It omits the small files, of which other programs download only some."""


def check_base(model: HuggingFaceSpec) -> None:
    """Raise DataError unless a run's directory still has its base model."""
    folder = Path(model.folder)
    if digest_of(files_in(folder, model.files)) != model.sha256:
        raise DataError(
            f"the base model in {folder.resolve()} has changed since this run began: restore it, or"
            " name a copy of the original with `murmura run --model DIR`"
        )


def base_record(model: HuggingFaceSpec) -> dict[str, Any]:
    """Return what an export of adapters says about their base. Raises DataError."""
    check_base(model)
    folder = Path(model.folder)
    record: dict[str, Any] = {_HASH: _weights_hash(folder)}
    if model.base_bits < 32:
        record["base_bits"] = model.base_bits
    if model.lora and model.lora.token_ids:
        record["untrained_tokens"] = list(model.lora.token_ids)
    if model.hub and not (is_partial(folder) or name_of(folder)):
        record["base_folder"] = str(folder.resolve())
    if name_of(folder):
        record["base_revision"] = folder.resolve().name
    return record


def recorded_revision(about: Mapping[str, Any]) -> str:
    """Return the commit of a base model that came from the Hub cache, or an empty string."""
    revision = str(about.get("base_revision"))
    return revision if COMMIT.fullmatch(revision) else ""


def resolve_base(adapters: Path, named: str, revision: str) -> Path:
    """Return the directory with the adapters' base model. Raises DataError.

    Adapters from other programs and earlier releases have no hash, so their config is trusted.

    Args:
      named: the path or Hub name in their config.
      revision: the commit in their config, if any.
    """
    if not named:
        raise DataError(
            f"the adapters in {adapters} name no base model: set base_model_name_or_path in"
            f" {ADAPTER_CONFIG} to a complete copy. While a pipeline's nodes are running, `murmura"
            " chat`, `murmura eval` and `murmura export PATH --merged` work without that"
        )
    about = read_about(adapters)
    places = [p for p in _places(adapters, named, revision, about) if p and os.path.isdir(p)]
    for place in places:
        if _HASH not in about or _weights_hash(place) == about[_HASH]:
            _check_format(place)
            return place
    commit = (revision or recorded_revision(about)) if is_hub_name(named) else ""
    fetch = f"fetch it with `hf download {named} --revision {commit}`"
    if places:
        raise DataError(
            f"the base model in {places[0]} is not the one on which the adapters in {adapters} were"
            f" trained: {fetch if commit else f'restore it, or write its path into {ADAPTER_CONFIG}'}."
            f" To use these weights anyway, remove {_HASH} from {ABOUT}"
        )
    if commit and revision:
        raise DataError(
            f"the adapters need the whole of {named}, which is not on this machine: {fetch}. While a"
            " pipeline's nodes are running, `murmura chat` and `murmura eval` use its newest model"
            " without that"
        )
    raise DataError(
        f"the adapters in {adapters} are for the model {named!a}, which is not on this machine: fetch"
        f" it (`hf download`), or write its path into {ADAPTER_CONFIG}, or use `murmura export PATH"
        " --merged`"
    )


def _check_format(base: Path) -> None:
    """QLoRA adapters from other programs often name a quantized copy of their model."""
    try:
        if (base / CONFIG).is_file():
            Format.of(base)
    except DataError as error:
        raise DataError(
            f"{error}. For adapters, name the 16-bit model in {ADAPTER_CONFIG}"
        ) from error


def _places(
    adapters: Path, named: str, revision: str, about: Mapping[str, Any]
) -> Iterator[Path | None]:
    if not is_hub_name(named):
        yield Path(named)
        if _HASH in about:  # it may have been renamed, or moved with the adapters
            yield from new_model_places(Path(named).absolute(), [adapters.absolute().parent])
        return
    if commit := revision or recorded_revision(about):
        yield find_revision(named, commit)
    own = about.get("base_folder")
    if not revision:
        yield find_fetched(named)
    elif isinstance(own, str) and os.path.isdir(own) and not is_partial(Path(own)):
        yield Path(own)


def _weights_hash(folder: Path) -> str:
    return digest_of([file for file in files_in(folder, 2) if is_weight_file(file.name)])
