"""Downloads whole files into this machine's Hub cache, for a repository that the user has named.

`huggingface_hub` transfers files in parallel. Under the operator's limits, files are instead
streamed into the layout that it uses on disks without symbolic links, for two reasons. The library
deletes an interrupted download, so each attempt would spend the traffic allowance again. And it can
be throttled only through `set_client_factory` with Xet off, both of which affect the whole process.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Sequence
from contextlib import closing
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path

from murmura.protocols.run.files import NamedFile
from murmura.protocols.shown import shown
from murmura.swarm.inputs.hub.errors import HubError
from murmura.swarm.inputs.hub.repository import HubRepository
from murmura.swarm.inputs.model_files.extra import using_libraries
from murmura.swarm.runtime.state.files import replacing, write_all
from murmura.swarm.runtime.system.calls import flush


@using_libraries()
def cache_folder() -> Path:
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE)


def snapshot_folder(repository: HubRepository) -> Path:
    """Return where the cache has the files of a pinned repository."""
    return _repository_folder(repository) / "snapshots" / repository.revision


def fetch_model(repository: HubRepository, patterns: Sequence[str]) -> Path:
    """Return the directory with a model's matching files. Raises HubError, OSError.

    The repository is pinned to its newest commit, which the cache then offers offline.
    """
    if repository.client.meter is None:
        repository.client.request(repository.name, partial(_in_parallel, repository, patterns))
    else:
        for file in repository.files(recursive=any("/" in each for each in patterns)).values():
            if any(fnmatchcase(file.name, pattern) for pattern in patterns):
                fetch_file(repository, file)
    branch = _repository_folder(repository) / "refs" / "main"
    branch.parent.mkdir(parents=True, exist_ok=True)
    with replacing(branch) as target:
        write_all(target, repository.revision.encode())
    return snapshot_folder(repository)


def fetch_file(repository: HubRepository, file: NamedFile) -> Path:
    """Return the cached copy of a pinned repository's file. Raises HubError, OSError."""
    assert repository.uses_token, "peers must not write to the cache, which other programs read"
    if {"", ".."}.intersection(f"{repository.revision}/{file.name}".split("/")):
        raise HubError(f"{repository.name} lists the invalid path {shown(file.name)}")
    path = snapshot_folder(repository) / file.name
    if path.exists():
        return path
    if repository.client.meter is None:
        return Path(
            repository.client.request(repository.name, partial(_unmetered, repository, file))
        )
    _stream(repository, file, path)
    return path


def _repository_folder(repository: HubRepository) -> Path:
    return cache_folder() / f"{repository.kind}s--{repository.name.replace('/', '--')}"


def _in_parallel(repository: HubRepository, patterns: Sequence[str]) -> None:
    from huggingface_hub import snapshot_download

    snapshot_download(repository.name, revision=repository.revision, allow_patterns=[*patterns])


def _unmetered(repository: HubRepository, file: NamedFile) -> str:
    from huggingface_hub import hf_hub_download

    return hf_hub_download(
        repository.name, file.name, repo_type=repository.kind, revision=repository.revision
    )


def _stream(repository: HubRepository, file: NamedFile, path: Path) -> None:
    """Resume a download outside the snapshot, and move it there once it is verified."""
    key = hashlib.sha256(f"{repository.revision}/{file.name}".encode()).hexdigest()
    incomplete = _repository_folder(repository) / "blobs" / f"{key}.incomplete"
    for folder in (incomplete.parent, path.parent):
        folder.mkdir(parents=True, exist_ok=True)
    with incomplete.open("a+b") as target:
        fcntl.flock(target, fcntl.LOCK_EX)  # another node on this machine may fetch the same file
        if path.exists():
            return
        missing = range(target.seek(0, os.SEEK_END), file.byte_count)
        with closing(repository.blocks(file.name, missing)) as blocks:
            target.writelines(blocks)
        target.seek(0)
        sha256 = hashlib.file_digest(target, "sha256").hexdigest()
        if target.tell() != file.byte_count or file.sha256 not in ("", sha256):
            target.truncate(0)
            raise HubError(f"{shown(file.name)} does not have its published size and hash")
        flush(target.fileno())
        incomplete.replace(path)
