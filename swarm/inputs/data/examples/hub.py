"""Download a dataset of the Hugging Face hub, for a name that the user typed."""

from __future__ import annotations

import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from murmura.protocols.learning.notes import Say, Topic
from murmura.protocols.shown import counted
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.card import CARD
from murmura.swarm.inputs.data.examples.report import listed
from murmura.swarm.inputs.data.examples.selection import Selection, is_metadata, select
from murmura.swarm.inputs.data.examples.splits import TABLES, hint_of, suffix_of
from murmura.swarm.inputs.hub.cache import cache_folder, fetch_file, snapshot_folder
from murmura.swarm.inputs.hub.client import HubClient, Meter
from murmura.swarm.inputs.hub.errors import HubError, explained
from murmura.swarm.inputs.hub.repository import HubRepository
from murmura.swarm.runtime.extras import needs_extra

SNAPSHOT: Final = re.compile(r".*/datasets--([\w.-]+?)--([\w.-]+)/snapshots/([0-9a-f]+)")
"""A download's directory, with the dataset's owner, name and commit."""
_NAME: Final = re.compile(r"(\w[\w.-]*/\w[\w.-]*)(?:@(\w[\w./-]*))?", re.ASCII)
_DATA: Final = TABLES | {".txt", ".md", ".raw", ".tokens", ".htm", ".html", ".docx", ".pdf"}
_FILES: Final = _DATA | {".doc", ".npz", ".py", ".rst", ".tar", ".toml", ".xls", ".zip"}
_UNSUPPORTED_DATA: Final = frozenset(
    (
        ".7z",
        ".bz2",
        ".lz4",
        ".rar",
        ".tar",
        ".tgz",
        ".xz",
        ".zip",
        ".zst",
        ".zstd",
        ".arrow",
        ".avro",
        ".db",
        ".doc",
        ".feather",
        ".h5",
        ".pkl",
        ".sqlite",
        ".xls",
        ".xml",
    )
)
"""Unlike a picture on the card, these may hold the dataset's text."""


def locate(
    place: str,
    *,
    subset: str = "",
    split: str = "",
    say: Say = lambda line: None,
    meter: Meter | None = None,
) -> str:
    """Return a local place unchanged, and the download directory for `owner/name[@revision]`.

    `say` is told of the files that are not downloaded. Raises DataError.
    """
    named = _NAME.fullmatch(place)
    if not named or suffix_of(place) in _FILES or Path(named[1]).parent.is_dir():
        return place
    client = HubClient(say=say, meter=meter)
    with needs_extra("huggingface", f"there is no file or directory {place}, and a Hub dataset"):
        import huggingface_hub  # noqa: F401
    try:
        repository = HubRepository("dataset", named[1], named[2] or "", client=client).pinned()
        return str(_download(repository, subset, split, say))
    except (HubError, OSError) as error:
        raise DataError(
            f"there is no file or directory {place}, and downloading it from the Hugging Face Hub"
            f" failed: {explained(error.__cause__ or error)}"
        ) from error


def _download(repository: HubRepository, subset: str, split: str, say: Say) -> Path:
    name = repository.name
    published = repository.files(recursive=True)
    sizes = {
        path: file.byte_count
        for path, file in published.items()
        if all(part[:1] not in ("", ".") for part in path.split("/"))
    }
    card = fetch_file(repository, published[CARD]) if CARD in sizes else None
    supported = sorted(file for file in sizes if suffix_of(file) in _DATA)
    others = sorted(file for file in sizes if suffix_of(file) in _UNSUPPORTED_DATA)
    files = [f for f in select(supported, card, subset, split).in_use() if not is_metadata(f)]
    lost = _lost(select(supported + others, card, subset, split), others)
    if sum(sizes[file] for file in lost) > sum(sizes[file] for file in files):
        raise DataError(
            f"most of the dataset {name} is in an unsupported format ({listed(lost, 3)}): download it,"
            " unpack or convert it, and pass the directory"
        )
    if not files:
        raise DataError(
            f"the dataset {name} has no data files in a supported format; loading scripts are never run"
        )
    script = f"{name.partition('/')[2]}.py".lower().replace("-", "_")
    has_script = any(file.lower().replace("-", "_") == script for file in sizes)
    if has_script and not any(suffix_of(file) in TABLES for file in files):
        raise DataError(
            f"the dataset {name} has a loading script, which is never run, and no tables; its other"
            f" files ({listed(files, 3)}) may only list the data: download the data itself, and pass"
            " the directory"
        )
    _check_space(repository, {file: sizes[file] for file in files})
    left = sorted(sizes.keys() - {*files, *filter(is_metadata, sizes)})
    for reason, names in (
        ("unsupported format", [file for file in left if suffix_of(file) not in _DATA]),
        ("unused subset or split", [file for file in left if suffix_of(file) in _DATA]),
    ):
        if names:
            say(
                Topic.DOWNLOAD.detail(
                    f"{counted(len(names), 'file')} not downloaded ({reason}): {listed(names, 3)}"
                )
            )
    for file in files:
        fetch_file(repository, published[file])
    return snapshot_folder(repository)


def _lost(selection: Selection, unsupported: Sequence[str]) -> list[str]:
    """Return the unsupported files that would be used. Beside a training split, only its own count."""
    used = selection.in_use()
    training = {file for file in used if (used[file] or hint_of(file)) == "train"}
    return [file for file in unsupported if file in (training or used)]


def _check_space(repository: HubRepository, sizes: Mapping[str, int]) -> None:
    snapshot = snapshot_folder(repository)
    needed = sum(size for file, size in sizes.items() if not (snapshot / file).exists())
    cache = cache_folder().absolute()
    free = shutil.disk_usage(next(filter(Path.exists, (cache, *cache.parents)))).free
    if needed > free:
        raise DataError(
            f"the dataset {repository.name} needs {needed / 1e9:,.1f} GB, but {cache} has {free / 1e9:,.1f} GB"
            " free: choose a smaller subset or split, or set HF_HUB_CACHE to another disk"
        )
