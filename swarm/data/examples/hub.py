"""Download a dataset of the Hugging Face hub, for a name that the user typed."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from murmura.protocols.shown import counted
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.examples.card import CARD
from murmura.swarm.data.examples.report import listed
from murmura.swarm.data.examples.selection import Selection, is_metadata, select
from murmura.swarm.data.examples.splits import TABLES, hint_of, suffix_of
from murmura.swarm.data.hub_errors import explained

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
    place: str, *, subset: str = "", split: str = "", say: Callable[[str], None] = lambda line: None
) -> str:
    """Return a local place unchanged, and the download directory for `owner/name[@revision]`.

    `say` is told of the files that are not downloaded. Raises DataError.
    """
    named = _NAME.fullmatch(place)
    if not named or suffix_of(place) in _FILES or Path(named[1]).parent.is_dir():
        return place
    try:
        return str(_download(named[1], named[2], subset, split, say))
    except DataError:
        raise
    except ImportError as error:
        raise DataError(
            f"there is no file or directory {place}, and Hub datasets need the extra `huggingface`"
        ) from error
    except Exception as error:  # the hub client and its transports share no base class
        raise DataError(
            f"there is no file or directory {place}, and downloading it from the Hugging Face Hub"
            f" failed: {explained(error)}"
        ) from error


def _download(
    name: str, revision: str | None, subset: str, split: str, say: Callable[[str], None]
) -> Path:
    from huggingface_hub import HfApi, RepoFile

    api = HfApi()
    commit = api.dataset_info(name, revision=revision, timeout=30).sha

    def fetch(file: str) -> Path:
        return Path(api.hf_hub_download(name, file, repo_type="dataset", revision=commit))

    sizes = {
        file.path: file.size
        for file in api.list_repo_tree(name, repo_type="dataset", revision=commit, recursive=True)
        if isinstance(file, RepoFile) and all(p[:1] not in ("", ".") for p in file.path.split("/"))
    }
    card = fetch(CARD) if CARD in sizes else None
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
    _check_space(name, str(commit), {file: sizes[file] for file in files})
    left = sorted(sizes.keys() - {*files, *filter(is_metadata, sizes)})
    for reason, names in (
        ("unsupported format", [file for file in left if suffix_of(file) not in _DATA]),
        ("unused subset or split", [file for file in left if suffix_of(file) in _DATA]),
    ):
        if names:
            say(f"{counted(len(names), 'file')} not downloaded ({reason}): {listed(names, 3)}")
    paths = [fetch(file) for file in files]
    return paths[0].parents[files[0].count("/")]


def _lost(selection: Selection, unsupported: Sequence[str]) -> list[str]:
    """Return the unsupported files that would be used. Beside a training split, only its own count."""
    used = selection.in_use()
    training = {file for file in used if (used[file] or hint_of(file)) == "train"}
    return [file for file in unsupported if file in (training or used)]


def _check_space(name: str, commit: str, sizes: Mapping[str, int]) -> None:
    from huggingface_hub import constants, try_to_load_from_cache

    needed = sum(
        size
        for file, size in sizes.items()
        if not try_to_load_from_cache(name, file, revision=commit, repo_type="dataset")
    )
    cache = Path(constants.HF_HUB_CACHE).absolute()
    free = shutil.disk_usage(next(filter(Path.exists, (cache, *cache.parents)))).free
    if needed > free:
        raise DataError(
            f"the dataset {name} needs {needed / 1e9:,.1f} GB, but {cache} has {free / 1e9:,.1f} GB"
            " free: choose a smaller subset or split, or set HF_HUB_CACHE to another disk"
        )
