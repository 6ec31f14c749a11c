"""A temporary export, through which a command loads this node's model."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from murmura.node.machine.host.paths import Paths

_NAME: Final = ".murmura-snapshot"


@contextmanager
def snapshot_path(paths: Paths) -> Iterator[Path]:
    """Yield a path to export to, and delete it afterwards."""
    # The state directory is on a disk, whereas /tmp may be memory.
    parent = paths.state_dir if paths.state_dir.is_dir() else None
    with tempfile.TemporaryDirectory(prefix="snapshot-", dir=parent) as scratch:
        yield Path(scratch, _NAME)


def is_snapshot(path: Path) -> bool:
    """Such an export is temporary, so it needs no advice on using it elsewhere."""
    return path.name == _NAME
