"""Download a dataset of the Hugging Face hub, for a name that the user typed."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

from murmura.protocols.shown import shown
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.examples.card import CARD
from murmura.swarm.data.examples.selection import is_metadata, select
from murmura.swarm.data.examples.splits import TABLES, suffix_of

_NAME: Final = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)
_DATA: Final = TABLES | {".txt", ".md", ".raw", ".tokens", ".htm", ".html", ".docx", ".pdf"}
_FILES: Final = _DATA | {".doc", ".npz", ".py", ".rst", ".tar", ".toml", ".xls", ".zip"}


def locate(place: str, *, subset: str = "") -> str:
    """Return a local place unchanged, and the download directory for `owner/name`. Raises DataError."""
    if not _NAME.fullmatch(place) or suffix_of(place) in _FILES or Path(place).parent.is_dir():
        return place
    try:
        return str(_download(place, subset))
    except DataError:
        raise
    except ImportError as error:
        raise DataError(
            f"there is no file or directory {place}, and Hub datasets need the extra `huggingface`"
        ) from error
    except Exception as error:  # the hub client and its transports share no base class
        cause = " ".join(str(error).split()) or type(error).__name__
        raise DataError(
            f"there is no file or directory {place}, and downloading it from the Hugging Face Hub"
            f" failed: {shown(cause[:400])}"
        ) from error


def _download(name: str, subset: str) -> Path:
    from huggingface_hub import HfApi

    api = HfApi()
    revision = api.dataset_info(name, timeout=30).sha

    def fetch(file: str) -> Path:
        return Path(api.hf_hub_download(name, file, repo_type="dataset", revision=revision))

    names = sorted(
        file
        for file in api.list_repo_files(name, repo_type="dataset", revision=revision)
        if suffix_of(file) in _DATA and all(part[:1] not in ("", ".") for part in file.split("/"))
    )
    card = fetch(CARD) if CARD in names else None
    files = [file for file in select(names, card, subset).files if not is_metadata(file)]
    if not files:
        raise DataError(
            f"the dataset {name} has no data files in a supported format; loading scripts are never run"
        )
    paths = [fetch(file) for file in files]
    return paths[0].parents[files[0].count("/")]
