"""A model of the Hugging Face hub as a folder on this machine: for whoever types its name, and never for a run that names it."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from murmura.swarm.data.errors import DataError
from murmura.swarm.huggingface.extra import needs_extra
from murmura.swarm.huggingface.folder import FILES, GGUF_SUFFIX, TOKENIZER_EXTRAS

_NAME: Final = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)


def is_hub_name(place: str) -> bool:
    """Tell whether this can only be a model of the hub, such as `distilbert/distilgpt2`: nothing here has that name."""
    return (
        _NAME.fullmatch(place) is not None
        and Path(place).suffix != GGUF_SUFFIX
        and not Path(place).exists()
    )


@needs_extra()
def download(name: str) -> Path:
    """Return the folder of a model, fetched if it is not in the hub's own cache yet. Raises DataError.

    Of its files only those that a run reads. Who needs a token or a mirror has them set for the hub's own tools.
    """
    from huggingface_hub import snapshot_download

    try:
        return Path(
            snapshot_download(
                name, allow_patterns=[*FILES, *TOKENIZER_EXTRAS, "model*.safetensors"]
            )
        )
    except Exception as error:  # of several libraries, and of the network
        if cached := find_fetched(name):  # it may lack the optional files
            return cached
        said = (str(error).strip() or type(error).__name__).splitlines()[0]
        raise DataError(
            f"there is no directory {name} here, and no model of that name could be downloaded from the Hugging Face Hub: {said[:300]}"
        ) from error


def name_of(folder: Path) -> str | None:
    """Return under which name the hub has a model folder, if it came from there."""
    held = folder.resolve()  # models--owner--name/snapshots/revision
    kind, _, name = held.parent.parent.name.partition("--")
    return (
        name.replace("--", "/", 1) if (kind, held.parent.name) == ("models", "snapshots") else None
    )


@needs_extra()
def find_fetched(name: str) -> Path | None:
    """Return the folder of a model of the hub that is on this machine already."""
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import HFValidationError

    try:
        return Path(snapshot_download(name, allow_patterns=list(FILES), local_files_only=True))
    except (HFValidationError, OSError):
        return None
