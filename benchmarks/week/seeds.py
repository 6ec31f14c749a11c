"""Which kind of run each seed plays."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from benchmarks.week.observer import Findings
from benchmarks.week.routed.week import play as play_routed
from benchmarks.week.runs import KINDS, SHARDED_KINDS
from benchmarks.week.week import play_collective

_PLAYED: Final = (*KINDS, *SHARDED_KINDS, "routed")


def play(seed: int, files: Path) -> Findings:
    """Play the week of a seed. `files` is a directory for the texts, which weeks may share."""
    kind = _PLAYED[seed % len(_PLAYED)]
    return play_routed(seed, files) if kind == "routed" else play_collective(kind, seed, files)
