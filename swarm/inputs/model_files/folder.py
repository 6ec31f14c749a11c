"""Hashes a model directory's config, tokenizer and weights, without importing torch or transformers.

Nothing else in the directory is read: no code, and no weight format that can contain code.
"""

from __future__ import annotations

import functools
import hashlib
import json
import re
import threading
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, Final, Literal

from murmura.protocols.errors import DataError, RemoteProtocolError
from murmura.protocols.run.files import NamedFile, digest_of, list_untrusted
from murmura.swarm.inputs.model_files import recent_hashes

EXPERTS_INDEX: Final = "experts.json"
ABOUT: Final = "murmura.json"
"""In an export: the run that the model comes from."""
CONFIG: Final = "config.json"
ADAPTER_CONFIG: Final = "adapter_config.json"
ADAPTER_WEIGHTS: Final = "adapter_model.safetensors"
GENERATION_CONFIG: Final = "generation_config.json"
TOKENIZER: Final = "tokenizer.json"
TEMPLATE: Final = "chat_template.jinja"
PROCESSOR_TEMPLATE: Final = "chat_template.json"
"""Where some models with an image encoder have their template. Hashed from version 3 of the list."""
NAMED_TEMPLATES: Final = "additional_chat_templates/*.jinja"
"""Only copied to exports, like `PROCESSOR_CONFIGS`."""
INDEX: Final = "model.safetensors.index.json"
GGUF_SUFFIX: Final = ".gguf"
PARTIAL_LIST: Final = "partial.files"
"""Marks a directory with only some stages' weights, and lists the complete model's files."""
OUTLINE: Final = "outline"
"""Marks a temporary partial directory whose weights are all zero, and may be loaded as such."""
SPARSE_SUFFIX: Final = ".sparse"
"""Suffix of a weight file with holes, so that no other program loads it."""
_SMALL: Final = (
    CONFIG,
    TOKENIZER,
    GENERATION_CONFIG,
    "tokenizer_config.json",
    "special_tokens_map.json",
    TEMPLATE,
)
_WEIGHTS: Final = re.compile(r"model(-\d{5}-of-\d{5})?\.safetensors")
FILES: Final = (*_SMALL, "model.safetensors", "model-*.safetensors", INDEX)
"""Patterns of the files that `save_pretrained` writes and a run reads."""
TOKENIZER_EXTRAS: Final = (
    "tokenizer.model",
    "tokenizer.model.v3",
    "spiece.model",
    "sentencepiece.bpe.model",
    "tekken.json",
    "vocab.json",
    "vocab.txt",
    "merges.txt",
    "added_tokens.json",
)
"""Never parsed here, but copied to exports for converters. Hashed from version 2 of the list."""
PROCESSOR_CONFIGS: Final = (
    "preprocessor_config.json",
    "processor_config.json",
    "video_preprocessor_config.json",
)
"""Copied to exports for the image encoder. They are never parsed, hashed or received from peers."""
_HASHED: Final = {
    1: _SMALL,
    2: (*_SMALL, *TOKENIZER_EXTRAS, INDEX),
    3: (*_SMALL, *TOKENIZER_EXTRAS, INDEX, PROCESSOR_TEMPLATE),
}
"""What each version of a run's list has besides weights."""
SMALL_FILES: Final = (*_HASHED[3], *PROCESSOR_CONFIGS, NAMED_TEMPLATES)
"""Patterns of all that a run or its export takes from a model directory, except for weights."""
_SINGLE: Final = "model.safetensors"
_SHARD: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,100}\.safetensors")
_OTHER_WEIGHTS: Final = ("*.safetensors", "*.index.json", "*.gguf", "*.onnx", "*.npz", "*/*.pth")
_CODE: Final = ("*.bin", "*.pt", "*.pth", "*.ckpt", "*.h5", "*.msgpack")
"""Weights in forms that are not read."""
_CONFIG_BYTES_MAX: Final = 1 << 20
_LIST_BYTES_MAX: Final = 16 << 20
"""For files that list thousands of added tokens or tensors."""
_READ_BYTES: Final = 1 << 20
_DAMAGED: Final = "is damaged: its node downloads the damaged files again when it starts"
_HASHING: Final = threading.Lock()


def is_library(path: Path) -> bool:
    """Tell whether a path is an export with several experts; see `swarm.results.expert_library.files`."""
    return (path / EXPERTS_INDEX).is_file()


def is_gguf(path: Path) -> bool:
    """Tell whether a name asks for the GGUF format."""
    return path.suffix.lower() == GGUF_SUFFIX


def folder_of(place: Path) -> Path:
    """Return the directory of a user-specified model. A GGUF file's is next to it, with the same name."""
    return place.with_suffix("") if place.suffix == GGUF_SUFFIX else place


def list_version(folder: Path) -> Literal[2, 3]:
    """Return `model.files` for a new run: the oldest that covers the model, which most nodes know."""
    return 3 if (folder / PROCESSOR_TEMPLATE).is_file() else 2


def files_in(folder: Path, version: int = 1) -> tuple[NamedFile, ...]:
    """Hash the run's files in a model directory, at about 1 s per GB. Raises DataError.

    Args:
      version: The run's `model.files`.
    """
    if not folder.is_dir():
        raise DataError(
            f"there is no model directory {folder}: name one that `save_pretrained` wrote"
        )
    if is_partial(folder):
        return _partial_files(folder)
    try:
        weights = [path.name for path in weight_files(folder, version)]
        names = [*weights, *(name for name in _HASHED[version] if (folder / name).is_file())]
        if lacking := [name for name in (CONFIG, TOKENIZER) if name not in names]:
            raise DataError(f"{folder} has no {lacking[0]}: save model and tokenizer there first")
        if not weights and any(any(folder.glob(kind)) for kind in _CODE):
            raise DataError(
                f"the weights in {folder} are in a format that can contain code: load them with transformers, and write them"
                " with save_pretrained"
            )
        others = (path for pattern in _OTHER_WEIGHTS for path in sorted(folder.glob(pattern)))
        if version > 1 and not weights and (other := next(others, None)):
            raise DataError(
                f"{folder} has {other.name}, but neither {_SINGLE} nor {INDEX}: load the model with"
                " transformers, and write it with save_pretrained"
            )
        return tuple(hashed_file(folder / name) for name in sorted(names))
    except OSError as error:
        raise DataError(f"cannot read {error.filename}: {error.strerror}") from error


def weights_among(names: Sequence[str]) -> list[str]:
    """Return which of the files are weights."""
    return sorted(name for name in names if _WEIGHTS.fullmatch(name))


def weight_files(folder: Path, version: int = 2, *, partial: bool = False) -> list[Path]:
    """Return the files that `transformers` would load; in version 1, every shard. Raises DataError.

    Args:
      partial: the caller reads only headers or a downloaded stage, so sparse files will do.
    """
    if is_partial(folder):
        if partial or (folder / OUTLINE).exists():
            return sorted(folder.glob(f"*.safetensors{SPARSE_SUFFIX}"))
        raise DataError(
            f"{folder} has only the weights of this node's pipeline stage: use a complete copy of the"
            " model, or start the nodes; `murmura chat`, `murmura eval` and"
            " `murmura export --merged PATH` work while they are running;"
            " `murmura export --no-merged PATH` writes the adapters alone"
        )
    present = [path.name for path in folder.iterdir() if path.is_file()]
    names = weights_among(present) if version == 1 else weights_named_by(folder, present)
    return [folder / name for name in names]


def weights_named_by(folder: Path, present: Collection[str]) -> list[str]:
    """Return which of a model's files `transformers` would load. Reads only its index. Raises DataError."""
    if _SINGLE in present:
        return [_SINGLE]
    if INDEX not in present:
        return weights_among(list(present))
    names = sorted(set(shards_by_tensor(folder).values()))
    for name in names:
        if not (_SHARD.fullmatch(name) and name in present):
            raise DataError(f"{folder / INDEX} lists {name[:120]!a}, which is not a shard there")
    return names


def shards_by_tensor(folder: Path) -> dict[str, str]:
    """Return a model's index; empty if it has none. Raises DataError."""
    if not (folder / INDEX).is_file():
        return {}
    shards = read_json(folder / INDEX).get("weight_map")
    if not isinstance(shards, dict):
        raise DataError(f"{folder / INDEX} has no weight_map")
    return {tensor: str(shard) for tensor, shard in shards.items()}


def is_partial(folder: Path) -> bool:
    """Tell whether a model directory lacks the weights of some stages."""
    return (folder / PARTIAL_LIST).exists()


def is_only_architecture(folder: Path) -> bool:
    """Tell whether a directory describes a model to train from scratch."""
    try:
        return (folder / CONFIG).is_file() and not has_weights(folder)
    except (DataError, OSError):
        return False


def has_weights(folder: Path, version: int = 2) -> bool:
    """Return whether a model directory has weights, or only describes the architecture."""
    return is_partial(folder) or bool(weight_files(folder, version))


def has_template(folder: Path) -> bool:
    """Return whether a model directory has a chat template."""
    return has_tokenizer_template(folder) or bool(processor_template(folder))


def processor_template(folder: Path) -> str:
    """Return the template in `PROCESSOR_TEMPLATE`, if the tokenizer has none. Raises DataError."""
    file = folder / PROCESSOR_TEMPLATE
    if not file.is_file() or has_tokenizer_template(folder):
        return ""
    template = read_json(file).get("chat_template")
    # JSON can hold lone surrogates, which no file can.
    return template.encode(errors="replace").decode() if isinstance(template, str) else ""


def has_tokenizer_template(folder: Path) -> bool:
    """Return whether `AutoTokenizer` finds a chat template."""
    settings = folder / "tokenizer_config.json"
    return (folder / TEMPLATE).exists() or (
        settings.exists() and bool(read_json(settings).get("chat_template"))
    )


def is_model_file(name: str, version: int) -> bool:
    """Tell whether a run's list of model files may contain this name."""
    return name in _HASHED[version] or bool((_WEIGHTS if version == 1 else _SHARD).fullmatch(name))


def small_files_among(names: Sequence[str]) -> list[str]:
    """Return which of the files are config and tokenizer."""
    return sorted(set(names) & set(_SMALL))


def check_files(folder: Path, sha256: str, version: int = 1) -> tuple[NamedFile, ...]:
    """Return a directory's files if they match the run's hash. Raises DataError."""
    files = files_in(folder, version)
    found = digest_of(files)
    if found != sha256 and is_partial(folder):
        raise DataError(f"{folder} {_DAMAGED}")
    if found != sha256:
        raise DataError(
            f"the model in {folder} is not the one that this run trains: its hash is {found}, the run names {sha256};"
            " point the `model` setting (`murmura run --model DIR`) at the run's own, with the same config, tokenizer and weights"
        )
    return files


def check_download(folder: Path, sha256: str, version: int) -> None:
    """Raise DataError if a node's download is damaged. Those directories are named by their hash."""
    if not folder.resolve().name.startswith(sha256):
        return
    try:
        check_files(folder, sha256, version)
    except DataError as error:
        raise DataError(f"the base model in {folder} {_DAMAGED}") from error


def is_weight_file(name: str) -> bool:
    """Tell whether an entry of a run's list of model files holds weights."""
    return bool(_SHARD.fullmatch(name))


def _partial_files(folder: Path) -> tuple[NamedFile, ...]:
    """Hash all but the weights, whose chunks are verified whenever a stage is built."""
    try:
        raw = (folder / PARTIAL_LIST).read_bytes()
        listed = list_untrusted(raw, hashlib.sha256(raw).hexdigest())
        return tuple(f if is_weight_file(f.name) else hashed_file(folder / f.name) for f in listed)
    except (OSError, RemoteProtocolError) as error:
        raise DataError(f"{folder} {_DAMAGED} ({error})") from error


def read_json(path: Path) -> dict[str, Any]:
    """Read a small file of settings. Raises DataError."""
    limit = _LIST_BYTES_MAX if path.name in ("tokenizer_config.json", INDEX) else _CONFIG_BYTES_MAX
    try:
        if path.stat().st_size > limit:
            raise DataError(f"{path} is larger than any config")
        data = json.loads(path.read_bytes())
    except OSError as error:
        raise DataError(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise DataError(f"{path} is not JSON") from error
    if not isinstance(data, dict):
        raise DataError(f"{path} is not a JSON object")
    return data


def read_about(folder: Path) -> dict[str, Any]:
    """Return what an export says about itself; empty for other directories. Raises DataError."""
    return read_json(folder / ABOUT) if (folder / ABOUT).is_file() else {}


def end_of_text(folder: Path) -> int | None:
    """Return the model's end-of-text token, or None if it has none."""
    return next(iter(end_tokens(folder)), None)


def end_tokens(folder: Path) -> tuple[int, ...]:
    """Return all tokens at which the model stops generating."""
    for name in (GENERATION_CONFIG, CONFIG):
        if (folder / name).is_file():
            settings = read_json(folder / name)
            value = settings.get("eos_token_id")
            if value is None and isinstance(text := settings.get("text_config"), dict):
                value = text.get("eos_token_id")
            listed = value if isinstance(value, list) else [value]
            if tokens := tuple(token for token in listed if type(token) is int and token >= 0):
                return tokens
    return ()


def has_hash(path: Path, sha256: str) -> bool:
    """Tell whether a file can be read and has this hash."""
    try:
        return hashed_file(path).sha256 == sha256
    except OSError:
        return False


def hashed_file(path: Path) -> NamedFile:
    """Hash a file, unless it is unchanged since the last time. Raises OSError."""
    found = path.stat()
    with _HASHING:  # a starting node's threads would each read all weights
        return _hashed_once(path, found.st_size, found.st_mtime_ns, found.st_ino)


@functools.lru_cache(maxsize=1024)
def _hashed_once(path: Path, *as_it_is: int) -> NamedFile:
    """A node asks several times at its start, and weights take seconds."""
    found = path.stat()
    if sha256 := recent_hashes.recall(found):
        return NamedFile(path.name, found.st_size, sha256)
    digest = hashlib.sha256()
    size = 0
    with path.open("rb") as file:
        while data := file.read(_READ_BYTES):
            digest.update(data)
            size += len(data)
    recent_hashes.remember(found, digest.hexdigest())
    return NamedFile(path.name, size, digest.hexdigest())
