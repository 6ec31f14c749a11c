"""What of a model folder belongs to a run: its config, its tokenizer and its weights, by hash. Neither torch nor transformers here.

Nothing else of a folder is ever read: no code, and no weights that could hold code.
"""

from __future__ import annotations

import functools
import hashlib
import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from murmura.protocols.run.files import NamedFile, digest_of
from murmura.swarm.data.errors import DataError

CONFIG: Final = "config.json"
TOKENIZER: Final = "tokenizer.json"
GGUF_SUFFIX: Final = ".gguf"
_SMALL: Final = (
    *(CONFIG, TOKENIZER, "generation_config.json", "tokenizer_config.json"),
    *("special_tokens_map.json", "chat_template.jinja"),
)
_WEIGHTS: Final = re.compile(r"model(-\d{5}-of-\d{5})?\.safetensors")
FILES: Final = (*_SMALL, "model.safetensors", "model-*.safetensors", "model.safetensors.index.json")
"""All that is ever read of a folder, as patterns."""
_CODE: Final = ("*.bin", "*.pt", "*.pth", "*.ckpt", "*.h5", "*.msgpack")
"""Weights in forms that are not read."""
_CONFIG_BYTES_MAX: Final = 1 << 20
_TOKENIZER_CONFIG_BYTES_MAX: Final = 16 << 20
"""Some tokenizers list thousands of added tokens there."""
_READ_BYTES: Final = 1 << 20


def folder_of(place: Path) -> Path:
    """Return where a model that a person names has its folder: that of a GGUF file is beside it, under its name."""
    return place.with_suffix("") if place.suffix == GGUF_SUFFIX else place


def files_in(folder: Path) -> tuple[NamedFile, ...]:
    """Hash the files of a model folder that belong to a run: about 1 s per GB. Raises DataError."""
    if not folder.is_dir():
        raise DataError(f"there is no model folder {folder}: name one that `save_pretrained` wrote")
    try:
        names = sorted(
            path.name
            for path in folder.iterdir()
            if path.is_file() and (path.name in _SMALL or _WEIGHTS.fullmatch(path.name))
        )
        if lacking := [name for name in (CONFIG, TOKENIZER) if name not in names]:
            raise DataError(f"{folder} has no {lacking[0]}: save model and tokenizer there first")
        if not weights_among(names) and any(any(folder.glob(kind)) for kind in _CODE):
            raise DataError(
                f"the weights in {folder} are in a form that can hold code: load them with transformers, and write them"
                " with save_pretrained"
            )
        return tuple(_hashed(folder / name) for name in names)
    except OSError as error:
        raise DataError(f"cannot read {error.filename}: {error.strerror}") from error


def weights_among(names: Sequence[str]) -> list[str]:
    """Return which of the files are weights."""
    return sorted(name for name in names if _WEIGHTS.fullmatch(name))


def has_weights(folder: Path) -> bool:
    """Tell whether a model folder has weights, or only says how the model is built."""
    return bool(weights_among([path.name for path in folder.iterdir()]))


def small_files_among(names: Sequence[str]) -> list[str]:
    """Return which of the files are config and tokenizer."""
    return sorted(set(names) & set(_SMALL))


def check_files(folder: Path, sha256: str) -> tuple[NamedFile, ...]:
    """Return the files of a folder if they are those that a run names. Raises DataError."""
    files = files_in(folder)
    found = digest_of(files)
    if found != sha256:
        raise DataError(
            f"the model in {folder} is not the one that this run trains: its hash is {found}, the run names {sha256};"
            " point the `model` setting (`murmura run --model DIR`) at the run's own, with the same config, tokenizer and weights"
        )
    return files


def read_json(path: Path) -> dict[str, Any]:
    """Read a small file of settings. Raises DataError."""
    limit = (
        _TOKENIZER_CONFIG_BYTES_MAX if path.name == "tokenizer_config.json" else _CONFIG_BYTES_MAX
    )
    try:
        if path.stat().st_size > limit:
            raise DataError(f"{path} is larger than any config")
        data = json.loads(path.read_bytes())
    except OSError as error:
        raise DataError(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise DataError(f"{path} is not JSON") from error
    if not isinstance(data, dict):
        raise DataError(f"{path} is no map of settings")
    return data


def end_of_text(folder: Path) -> int | None:
    """Return the token behind each text, as the model knows it; None when it has none."""
    for name in ("generation_config.json", CONFIG):
        if (folder / name).is_file():
            token = read_json(folder / name).get("eos_token_id")
            token = token[0] if isinstance(token, list) and token else token
            if isinstance(token, int) and not isinstance(token, bool) and token >= 0:
                return token
    return None


def _hashed(path: Path) -> NamedFile:
    found = path.stat()
    return _hashed_once(path, found.st_size, found.st_mtime_ns, found.st_ino)


@functools.lru_cache(maxsize=1024)
def _hashed_once(path: Path, *as_it_is: int) -> NamedFile:
    """A node asks several times at its start, and weights take seconds."""
    digest, size = hashlib.sha256(), 0
    with path.open("rb") as file:
        while data := file.read(_READ_BYTES):
            digest.update(data)
            size += len(data)
    return NamedFile(path.name, size, digest.hexdigest())
