"""Documents for the older kinds of data."""

from __future__ import annotations

from pathlib import Path

from murmura.protocols.run import DocumentsSpec
from murmura.swarm.inputs.data.legacy.documents import read_documents


def documents(place: Path) -> DocumentsSpec:
    found = read_documents(str(place), bytes_max=1 << 24)
    return DocumentsSpec(kind="documents", pattern=str(place), sha256=found.sha256)
