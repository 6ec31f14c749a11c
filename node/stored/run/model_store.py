"""Downloaded models, stored once under `models/HASH` in the state directory. Runs link to them.

All functions take a run's directory, block, and raise OSError.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.node.stored.run.disk import tree_bytes
from murmura.node.stored.run_file.file_places import MODEL
from murmura.protocols.errors import DataError, RemoteProtocolError
from murmura.protocols.run.files import NamedFile, list_of, list_untrusted
from murmura.protocols.run.model import ModelDirectory
from murmura.swarm.inputs.model_files.folder import (
    PARTIAL_LIST,
    check_files,
    hashed_file,
    is_weight_file,
)
from murmura.swarm.runtime.state.checksums import discard_damaged
from murmura.swarm.runtime.state.files import replacing, write_all

FILE_LIST: Final = "model.files"
"""In a run's directory: the file list whose hash identifies the model."""
DOWNLOAD: Final = "model.partial"
_MODELS: Final = "models"
_SPARSE: Final = ".sparse"
_PUBLISHED: Final = ".hub"
"""A partial model from the Hub is verified differently, so it is stored separately."""


def link_stored(
    folder: Path,
    sha256: str,
    *,
    sparse: bool,
    published: bool = False,
    may_reuse: Callable[[Path], bool] = lambda other: True,
) -> bool:
    """Give a run the model that another run has downloaded. Returns whether there is one.

    Args:
      sparse: the run is a pipeline that can complete a partial model.
      published: it does so by the hashes that the Hub publishes.
      may_reuse: takes another run's directory; see `node.stored.team.audience`.
    """
    for other in folder.parent.iterdir():  # earlier versions kept a copy in each run
        model = other / MODEL
        if model.is_dir() and not model.is_symlink() and (other / FILE_LIST).exists():
            store(other, model)
    for path in sorted(_models(folder).glob(f"{sha256}*")):
        is_usable = sparse and path.suffix.startswith(_PUBLISHED if published else _SPARSE)
        if (is_usable or not (path / PARTIAL_LIST).exists()) and any(
            map(may_reuse, _users(folder, path))
        ):
            _link(folder, path)
            return True
    return False


def store(folder: Path, download: Path, *, published: bool = False) -> None:
    """Move a run's verified download into the store."""
    name = hashlib.sha256((folder / FILE_LIST).read_bytes()).hexdigest()
    suffix = _PUBLISHED if published else _SPARSE
    path = _models(folder) / (name + suffix * (download / PARTIAL_LIST).exists())
    separate = path.with_name(f"{path.name}-{folder.name}")
    is_foreign = path.exists() and folder not in _users(folder, path)
    if path.suffix and (is_foreign or separate.exists()):
        # A partial download does not prove that this run's members have the stored weights.
        path = separate
    path.parent.mkdir(mode=0o700, exist_ok=True)
    if path.exists():
        for file in download.iterdir() if published else ():  # restores deleted ones
            file.replace(path / file.name)
        shutil.rmtree(download)
    else:
        download.replace(path)
    _link(folder, path)


def is_downloaded(folder: Path) -> bool:
    return _is_stored(folder / MODEL)


def needs_repair(folder: Path, model: ModelDirectory) -> bool:
    """Tell whether a run's model is a download that no longer has the run's hash."""
    if not is_downloaded(folder):
        return False
    try:
        check_files(folder / MODEL, model.sha256, model.files)
    except DataError:
        return True
    return False


def stored_list(folder: Path, sha256: str) -> tuple[NamedFile, ...]:
    """Return a downloaded model's files, if a list of them is intact. Any run may have fetched it."""
    for path in (*folder.parent.glob(f"*/{FILE_LIST}"), folder / MODEL / PARTIAL_LIST):
        with suppress(FileNotFoundError, RemoteProtocolError):
            return list_untrusted(path.read_bytes(), sha256)
    return ()


def write_partial_list(model: Path, files: Sequence[NamedFile]) -> None:
    with replacing(model / PARTIAL_LIST) as file:
        write_all(file, list_of(files))


def remove_damage(folder: Path, files: Sequence[NamedFile]) -> list[NamedFile]:
    """Delete the damaged files of a downloaded model, and return all that it lacks.

    A partial model verifies and fetches its own weights.
    """
    model = folder / MODEL
    if (model / PARTIAL_LIST).exists():
        if (model / PARTIAL_LIST).read_bytes() != list_of(files):
            write_partial_list(model, files)
        files = [file for file in files if not is_weight_file(file.name)]
    for file in files:
        with suppress(FileNotFoundError):
            if hashed_file(model / file.name) != file:
                discard_damaged(model / file.name)
    return [file for file in files if not (model / file.name).exists()]


def missing_bytes(folder: Path, sha256: str) -> int | None:
    """Return the model's size, or 0 if it is here in full; None if its file list is not here."""
    for path in (folder / MODEL, _models(folder) / sha256):
        if path.is_dir() and not (path / PARTIAL_LIST).exists():
            return 0
    with suppress(OSError, RemoteProtocolError):
        files = list_untrusted((folder / FILE_LIST).read_bytes(), sha256)
        return sum(file.byte_count for file in files)
    return None


def unshared_bytes(folder: Path) -> int:
    """Return what `release` would free."""
    return sum(map(tree_bytes, _unshared(folder)))


def unshared_outside_bytes(folder: Path) -> int:
    """Return the part of `unshared_bytes` that is not within the run's directory."""
    store = _models(folder).resolve()
    return sum(tree_bytes(path) for path in _unshared(folder) if path.parent == store)


def release(folder: Path) -> None:
    """Delete a run's downloaded model, unless another run uses it. A user's own model is never deleted."""
    paths = _unshared(folder)
    link = folder / MODEL
    if _is_stored(link):
        link.unlink()
    for path in paths:
        shutil.rmtree(path)


def _unshared(folder: Path) -> list[Path]:
    model = folder / MODEL
    used = {(other / MODEL).resolve() for other in folder.parent.iterdir() if other != folder}
    paths = [folder / DOWNLOAD]
    if (_is_stored(model) or not model.is_symlink()) and model.resolve() not in used:
        paths.append(model.resolve())
    return [path for path in paths if path.is_dir()]


def _users(folder: Path, model: Path) -> list[Path]:
    """Return the directories of the runs that have downloaded or reused a stored model."""
    runs = filter(is_downloaded, folder.parent.iterdir())
    return [run for run in runs if (run / MODEL).readlink().name == model.name]


def _is_stored(link: Path) -> bool:
    """Links to a user's model are absolute."""
    return link.is_symlink() and link.readlink().parent == Path("..", "..", _MODELS)


def _link(folder: Path, path: Path) -> None:
    (folder / MODEL).unlink(missing_ok=True)
    (folder / MODEL).symlink_to(Path("..", "..", _MODELS, path.name))


def _models(folder: Path) -> Path:
    return folder.parent.parent / _MODELS
