"""`[start]`: another run's checkpoint to resume from. Without it, a run starts at step 0.

A complete checkpoint has one file per part, each on the disk of that part's host. Its hash is that of
the file list, which verifies the list and, through it, each file separately.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.schema import Range, SchemaError, Size

_HEX: Final = re.compile("[0-9a-f]{64}")


@dataclass(frozen=True, slots=True, kw_only=True)
class StartSpec:
    """Initialize from another run's checkpoint. `murmura checkpoints list` prints this table."""

    run: Annotated[str, Size(64, 64)]
    """ID of the source run."""
    step: Annotated[int, Range(1, 2**30)]
    """Step of the checkpoint. The step count and data position continue from it."""
    sha256: Annotated[str, Size(64, 64)]
    """Hash of the checkpoint's file list."""

    def __post_init__(self) -> None:
        for key in ("run", "sha256"):
            if not _HEX.fullmatch(getattr(self, key)):
                raise SchemaError(key, "must be 64 digits of lower-case hex")


def start_digest(files: Mapping[str, str]) -> str:
    """Hash a whole checkpoint.

    Args:
      files: the name of each part, and the SHA-256 of its file in hex.
    """
    lines = "".join(f"{sha256} {part}\n" for part, sha256 in sorted(files.items()))
    return hashlib.sha256(lines.encode()).hexdigest()
