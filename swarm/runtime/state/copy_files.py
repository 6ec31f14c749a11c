"""Where a member of a pipeline keeps its copies of all stages. Does not load torch.

    checkpoints/copies/exact/stage+2/...     checkpoints
    checkpoints/copies/compact/stage+2/...   parameters, and a summary of the optimizer state
    checkpoints/copies/best/stage+2/...      the best model's parameters

Each has the files of a checkpoint, and its author's certificate.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from murmura.protocols.ids import RunID
from murmura.swarm.runtime.state.checkpoint import Checkpoint, scan

COPIES: Final = "copies"
ROWS: Final = "rows"
"""A group of tensors that only compact copies have."""
_EXACT: Final = "exact"
_COMPACT: Final = "compact"


def scan_copies(folder: Path, run: RunID) -> list[Checkpoint]:
    """Return the copied states in a checkpoint directory, the exact ones first."""
    return [copy for form in (_EXACT, _COMPACT) for copy in scan(folder / COPIES / form, run)[0]]


def is_compact(checkpoint: Checkpoint) -> bool:
    return any(tensor.name.startswith(f"{ROWS}/") for tensor in checkpoint.manifest.tensors)
