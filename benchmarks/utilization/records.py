"""What an emulated daemon records, and the figures that follow from it."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, TypeAlias

RECORDS: Final = "EMULATION_RECORDS"
SAMPLE_S: Final = "EMULATION_SAMPLE_S"
"""The names of the environment variables of an emulated daemon."""

Kind: TypeAlias = Literal["first_step", "round", "adopted", "resumed", "checkpoint"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """An event, with the totals of its process so far."""

    kind: Kind
    at_s: float
    version: int = 0
    members: int = 0
    part: str = ""
    training_s: float = 0.0
    samples: int = 0
    blocking_cpu_s: float = 0.0
    """On the compute thread, without the emulated steps."""
    codec_cpu_s: float = 0.0
    written_bytes: int = 0
    downloaded_bytes: int = 0
    """States and past means."""


def read_records(file: Path) -> list[Record]:
    lines = file.read_text().split("\n")[:-1] if file.exists() else []
    return [Record(**json.loads(line)) for line in lines]


def of_kind(records: Sequence[Record], kind: Kind) -> list[Record]:
    return [record for record in records if record.kind == kind]


def steady_figures(
    records: Sequence[Record], parameters: int, settle_s: float
) -> dict[str, float] | None:
    """Measure whole rounds with one checkpoint of every part. None until the records include them.

    Args:
      settle_s: is skipped after the first step. Rounds start short, and the first checkpoint is early.
    """
    began_s = next((record.at_s for record in of_kind(records, "first_step")), float("inf"))
    rounds = [record for record in of_kind(records, "round") if record.at_s >= began_s + settle_s]
    if not rounds:
        return None
    first = rounds[0]
    checkpoints = of_kind(records, "checkpoint")
    earlier = {record.part: record.at_s for record in checkpoints if record.at_s < first.at_s}
    later = {record.part: record.at_s for record in checkpoints[::-1] if record.at_s >= first.at_s}
    if not {"outer", "own"} <= earlier.keys() & later.keys():
        return None
    written_s = max(later["outer"], later["own"])
    count = next((index for index, record in enumerate(rounds) if record.at_s > written_s), 0)
    if not count:
        return None
    last = rounds[count]
    per_round = 1e8 / parameters / count
    seconds = last.at_s - first.at_s
    spacing_s = later["outer"] - earlier["outer"]
    return {
        "utilization": (last.training_s - first.training_s) / seconds,
        "blocking_cpu_seconds_per_100m": (last.blocking_cpu_s - first.blocking_cpu_s) * per_round,
        "codec_cpu_seconds_per_100m": (last.codec_cpu_s - first.codec_cpu_s) * per_round,
        "disk_gb_per_hour": (last.written_bytes - first.written_bytes) / 1e9 * 3600 / spacing_s,
        "samples_per_second": (last.samples - first.samples) / seconds,
        "round_seconds": seconds / count,
        "checkpoint_spacing_seconds": spacing_s,
    }


def missed_rounds(returned: Sequence[Record], member: Sequence[Record]) -> int:
    """Count a member's rounds between a restarted peer's checkpoint and the last state that it adopted."""
    trains_s = of_kind(returned, "first_step")[0].at_s
    resumed = max((record.version for record in of_kind(returned, "resumed")), default=0)
    adopted = (record.version for record in of_kind(returned, "adopted") if record.at_s < trains_s)
    reached = max(adopted, default=resumed)
    return sum(resumed < record.version <= reached for record in of_kind(member, "round"))
