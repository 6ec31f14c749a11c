"""Downloads whole Hugging Face Hub models, only for a name that the user typed and never one from a run."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.model import HubRevision
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.hub.cache import cache_folder, fetch_model, snapshot_folder
from murmura.swarm.inputs.hub.client import HubClient
from murmura.swarm.inputs.hub.errors import HubError, explained
from murmura.swarm.inputs.hub.repository import HubRepository
from murmura.swarm.inputs.model_files.extra import using_libraries
from murmura.swarm.inputs.model_files.folder import (
    CONFIG,
    FILES,
    GGUF_SUFFIX,
    SMALL_FILES,
    check_files,
    has_weights,
    is_partial,
    weight_files,
)

_NAME: Final = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)
_ORIGIN: Final = "hub.origin"
"""In a downloaded model: the name and revision under which the Hub listed the same files."""
_RUN_FILES: Final = (*FILES, *SMALL_FILES, "model*.safetensors")


def is_hub_name(place: str) -> bool:
    """Return whether this is a Hub name such as `distilbert/distilgpt2`, and not a local path."""
    return (
        _NAME.fullmatch(place) is not None
        and Path(place).suffix != GGUF_SUFFIX
        and not Path(place).exists()
    )


@using_libraries()
def download(
    name: str,
    *,
    patterns: Sequence[str] = _RUN_FILES,
    client: HubClient | None = None,
    commit: str = "",
    needs_weights: bool = True,
) -> Path:
    """Return a model's directory, downloading it unless it is in the Hub cache. Raises DataError.

    By default, fetches the files that a run reads. Tokens and mirrors come from the Hub's own settings.
    """
    repository = HubRepository("model", name, commit, client=client or HubClient())
    try:
        return fetch_model(repository if commit else repository.pinned(), patterns)
    except (HubError, OSError) as error:
        return cached_after(error, name, None if needs_weights else patterns)


def cached_after(error: Exception, name: str, files: Sequence[str] | None = None) -> Path:
    """Return the cached copy of a model whose download has failed. Raises DataError.

    Args:
      files: what the copy must have. By default, that is the weights but no optional file.
    """
    if cached := find_fetched(name) if files is None else _cached(name, files):
        return cached
    raise DataError(
        f"there is no directory {name} here, and no model of that name could be downloaded from the Hugging Face Hub: {explained(error.__cause__ or error)}"
    ) from error


def name_of(folder: Path) -> str | None:
    """Return the Hub name of a model directory, if it came from the Hub."""
    held = folder.resolve()  # models--owner--name/snapshots/revision
    kind, _, name = held.parent.parent.name.partition("--")
    return (
        name.replace("--", "/", 1) if (kind, held.parent.name) == ("models", "snapshots") else None
    )


def base_name_of(model: HuggingFaceSpec) -> str | None:
    """Return the Hub name of a run's base model, if this machine can verify it. May hash the model.

    A run has only the model's hash, and a name from a peer could refer to any repository. So a copy
    from peers is named after the model with the same hash in the local Hub cache.
    """
    folder = Path(model.folder).resolve()
    if folder.stem != model.sha256:
        return name_of(folder)
    for repository in sorted(cache_folder().glob("models--*")):
        with suppress(OSError, DataError):
            revision = (repository / "refs" / "main").read_text("utf-8", "replace")
            snapshot = repository / "snapshots" / revision
            if (snapshot / CONFIG).read_bytes() == (folder / CONFIG).read_bytes():
                check_files(snapshot, model.sha256, model.files)
                return name_of(snapshot)
    return None


def confirm_origin(folder: Path, origin: HubRevision) -> None:
    """Record that the Hub has a directory's files. Raises OSError."""
    (folder / _ORIGIN).write_text("@".join(origin), "utf-8")


def is_confirmed(model: HuggingFaceSpec) -> bool:
    """Tell whether this machine has seen that the Hub model which a run names is the run's."""
    folder = Path(model.folder).resolve()
    with suppress(OSError):
        return (folder / _ORIGIN).read_bytes() == f"{model.hub}@{model.revision}".encode()
    return (name_of(folder), folder.name) == model.published


def with_all_weights(model: HuggingFaceSpec) -> HuggingFaceSpec:
    """Replace a partial Hub model by the complete one in the Hub cache. Raises DataError."""
    if not (model.hub and is_partial(Path(model.folder))):
        return model
    if (cached := find_revision(model.hub, model.revision)) is None:
        raise DataError(
            "this needs the whole base model, and this node has only its stage: fetch it with"
            f" `hf download {model.hub} --revision {model.revision}`, and try again"
        )
    check_files(cached, model.sha256, model.files)
    return model.located_at(str(cached))


def find_revision(name: str, revision: str) -> Path | None:
    """Return the directory of one commit of a Hub model, if this machine has all its weights."""
    folder = snapshot_folder(HubRepository("model", name, revision))
    with suppress(OSError, DataError):
        if has_weights(folder):
            return folder
    return None


def find_fetched(name: str) -> Path | None:
    """Return the directory of a Hub model that is already on this machine."""
    names = [each for each in FILES if "*" not in each]  # a repository may have unused shards
    if folder := _cached(name, names):
        with suppress(DataError, OSError):
            weight_files(folder)  # fails if the download of a shard was interrupted
            return folder
    return None


@using_libraries()
def _cached(name: str, files: Sequence[str]) -> Path | None:
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import HFValidationError

    try:
        return Path(snapshot_download(name, allow_patterns=[*files], local_files_only=True))
    except (HFValidationError, OSError):
        return None
