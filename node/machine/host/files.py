"""Atomic writes of small files: a reader, even after a crash, sees the old content or the new."""

from __future__ import annotations

import fcntl
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TypeAlias

from murmura.node.errors import BusyError, file_error
from murmura.swarm.runtime.state.files import is_disk_full, publish

Writer: TypeAlias = Callable[[Callable[[], None]], None]
"""Runs a write. It may repeat a failed one later instead of raising its error."""


def write_atomically(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Durably replace `path` with `data`. Raises NodeError, leaving the old content intact."""
    try:
        descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
        try:
            with os.fdopen(descriptor, "wb") as file:
                file.write(data)
            publish(Path(name), path, mode=mode)
        finally:
            Path(name).unlink(missing_ok=True)
    except OSError as error:
        with suppress(OSError):  # a node rewrites its files when it restarts, as for a pause
            if is_disk_full(error) and path.read_bytes() == data:
                return
        raise file_error(error, f"cannot write {path}") from error


def leave_deleted_folder(refuge: Path) -> None:
    """Change to `refuge` if the working directory has been deleted.

    A node may outlive a login's temporary directory. MKL, which torch loads late, would then abort.
    """
    try:
        os.getcwd()
    except FileNotFoundError:
        os.chdir(refuge)


@contextmanager
def kept_from_cleaners(*folders: Path) -> Iterator[None]:
    """Hold a shared lock on directories, so that systemd-tmpfiles skips their contents.

    Only relevant in /tmp and /var/tmp. A file system without locks just loses this protection.
    """
    with ExitStack() as stack:
        for folder in folders:
            with suppress(OSError):
                descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
                stack.callback(os.close, descriptor)
                fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield


@contextmanager
def exclusive(path: Path) -> Iterator[None]:
    """Hold the lock file `path`, which the kernel releases on any exit. Raises BusyError."""
    try:
        file = path.open("a+")
    except OSError as error:
        raise file_error(error, f"cannot write {path}") from error
    with file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            file.seek(0)
            holder = file.read(20).strip()
            who = f" (process {holder})" if holder.isdigit() else ""
            raise BusyError(
                f"another murmura daemon{who} uses {path.parent}",
                "give this one its own directory with --state-dir, or stop the other with `murmura stop`",
            ) from error
        file.truncate(0)
        with suppress(OSError):  # the lock holds on a full disk too
            os.write(file.fileno(), str(os.getpid()).encode())
        yield
        with suppress(OSError):
            file.truncate(0)
