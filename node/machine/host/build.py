"""Identifies the installed code, which the release number does not: most installations are from git."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

_PACKAGES: Final = ("moe", "node", "protocols", "swarm")
_ROOT: Final = Path(__file__).resolve().parents[3]


def build_id(root: Path = _ROOT) -> str:
    """Hash the source files. A checkout, a wheel and an image of the same code agree. Blocks."""
    digest = hashlib.sha256()
    for path in sorted(path for name in _PACKAGES for path in (root / name).rglob("*.py")):
        source = path.read_bytes()
        digest.update(f"{path.relative_to(root).as_posix()} {len(source)}\n".encode() + source)
    return digest.hexdigest()[:10]
