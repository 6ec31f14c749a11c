"""Keeps commands from deleting the run that a node is in."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from murmura.node.errors import BusyError
from murmura.node.machine.host.restart_mark import mark_age_s

_RESTART_S: Final = 300.0
"""An older mark is from a node that was killed while it restarted."""


@contextmanager
def using(folder: Path) -> Iterator[None]:
    """Hold a run's directory for a node. Raises BusyError."""
    with _locked(folder, fcntl.LOCK_SH, BusyError("this run is being removed or pruned")):
        yield


@contextmanager
def reserving(folder: Path, busy: BusyError) -> Iterator[None]:
    """Keep nodes out of a run's directory. Raises `busy` if one is in it."""
    with _locked(folder, fcntl.LOCK_EX, busy):
        if mark_age_s(folder) < _RESTART_S:
            raise busy
        yield


@contextmanager
def _locked(folder: Path, kind: int, busy: BusyError) -> Iterator[None]:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise busy from error
        except OSError:
            pass  # NFS cannot lock a directory; commands also ask the node
        yield
    finally:
        os.close(descriptor)
