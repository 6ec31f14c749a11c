"""What a traced daemon records of its steps, and the figures that follow from it."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

STEPS: Final = "TRACED_STEPS"
"""The environment variable that names a traced daemon's file."""


@dataclass(frozen=True, slots=True)
class Step:
    at_s: float
    wait_s: float
    rows: Sequence[tuple[str, int]]
    """The hash and the length of each."""


def read_steps(file: Path) -> list[Step]:
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return [Step(**json.loads(line)) for line in lines]


def tokens_repeated(steps: Iterable[Step]) -> int:
    counts = Counter((digest, length) for step in steps for digest, length in step.rows)
    return sum(length * (count - 1) for (_, length), count in counts.items())


def wait_share(steps: Sequence[Step]) -> float:
    """Return the share of the time after a daemon's first step in which it waited for data."""
    return sum(step.wait_s for step in steps[1:]) / (steps[-1].at_s - steps[0].at_s)
