"""Hashes the finished files of a download while the others arrive, so that `files_in` need not."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from murmura.swarm.inputs.model_files.folder import hashed_file

_POLL_S: Final = 1.0


@contextmanager
def hashing_on_arrival(paths: Sequence[Path]) -> Iterator[None]:
    """Each file must appear complete, by a rename or a link. Leaving does not wait for a hash."""
    ended = threading.Event()

    def watch() -> None:
        while not ended.wait(_POLL_S):
            for path in paths:
                if not ended.is_set():
                    with suppress(OSError):
                        hashed_file(path)  # reads each file only once

    if len(paths) > 1:
        threading.Thread(target=watch, name="hashing", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
