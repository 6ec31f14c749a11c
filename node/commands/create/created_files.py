"""Files that `murmura new` creates beside a run file, in the state directory."""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from murmura.node.machine.host.config import load, settings_pinned
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.node_user import node_user
from murmura.node.machine.host.paths import Paths, make_private_dir
from murmura.node.stored.run_file.file_places import CREATED
from murmura.protocols.run.files import digest_of
from murmura.swarm.inputs.data.shards.cache import SAMPLE_FOLDER
from murmura.swarm.inputs.model_files.folder import (
    ABOUT,
    SMALL_FILES,
    files_in,
    has_hash,
    hashed_file,
    list_version,
    weight_files,
)


def store_created(files: Mapping[str, bytes], state_dir: str = "") -> Path:
    """Write files to a directory that is named after their content, and return it. Raises NodeError."""
    digest = hashlib.sha256()
    for name, content in sorted(files.items()):
        digest.update(name.encode() + hashlib.sha256(content).digest())
    with as_state_owner(state_dir) as paths:
        folder = paths.state_dir.absolute() / CREATED / digest.hexdigest()[:16]
        make_private_dir(paths.state_dir)
        make_private_dir(folder)
        for name, content in files.items():
            write_atomically(folder / name, content)
    return folder


def keep_created(model: Path, state_dir: str = "") -> Path:
    """Like `store_created`, for an export, whose name it keeps. Raises DataError, NodeError, OSError."""
    digest = digest_of([*files_in(model, list_version(model)), hashed_file(model / ABOUT)])[:16]
    folder = node_paths(state_dir).state_dir.absolute() / CREATED / digest / model.resolve().name
    small = [file for pattern in (ABOUT, *SMALL_FILES) for file in model.glob(pattern)]
    for file in (*small, *weight_files(model)):
        target = folder / file.relative_to(model)
        sha256 = hashed_file(file).sha256
        with file.open("rb") as source, as_state_owner(state_dir) as paths:
            if has_hash(target, sha256):
                continue
            make_private_dir(paths.state_dir)
            make_private_dir(target.parent)
            target.unlink(missing_ok=True)
            # Exports replace their weight files, but overwrite small ones in place.
            if file not in small:
                with suppress(OSError):
                    target.hardlink_to(file.resolve())
            if not target.exists():
                with target.open("xb") as copy:
                    shutil.copyfileobj(source, copy)
    return folder


def node_paths(state_dir: str) -> Paths:
    """Return the paths in a state directory, or in the configured one. Raises ConfigError."""
    return load({"state_dir": state_dir} if state_dir else {}).paths


def sample_folder(paths: Paths) -> Path:
    return paths.state_dir / CREATED / SAMPLE_FOLDER


def keep_sample(downloads: Sequence[Path], state_dir: str = "") -> None:
    """Store downloaded shards in place of the last ones, if there is room. Raises NodeError."""
    with as_state_owner(state_dir) as paths:
        folder = sample_folder(paths)
        shutil.rmtree(folder, ignore_errors=True)
        make_private_dir(paths.state_dir)
        make_private_dir(folder)
    for path in downloads:
        with suppress(OSError), path.open("rb") as source, as_state_owner(state_dir):
            if 2 * os.fstat(source.fileno()).st_size < shutil.disk_usage(folder).free:
                with (folder / path.name).open("wb") as target:
                    shutil.copyfileobj(source, target)


@contextmanager
def as_state_owner(state_dir: str = "") -> Iterator[Paths]:
    """Yield the node's paths. Root acts as their owner meanwhile. Raises NodeError."""
    paths = node_paths(state_dir)
    if os.geteuid() == 0 and (user := node_user(paths.state_dir)):
        with settings_pinned(None), user.acting():
            yield node_paths(state_dir)
    else:
        yield paths
