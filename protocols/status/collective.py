"""The section of the mode `collective`."""

from typing import TypedDict

from murmura.protocols.status.mode import RoundSizeStatus, SuspectRow, WholeModelSection
from murmura.protocols.status.services import RoleRow


class WorkloadStatus(RoundSizeStatus, total=False):
    """Empty in a run with fixed rounds."""

    run_samples: int
    run_samples_done: int
    alone_samples_per_second: float | None
    standby_until_step: int | None


class DefenceStatus(TypedDict, total=False):
    """Each defence has its own keys."""

    work_used: bool
    rounds_rejected: int
    suspects: list[SuspectRow]


class AbandonedRow(TypedDict):
    step: int
    steps: int
    checkpoint: str | None


class FragmentRow(TypedDict):
    numbers: int
    """Its parameters."""
    averaged_at_step: int
    line: str
    """The start of its lineage hash."""
    round: str
    steps_not_averaged: int


class CollectiveSection(WholeModelSection, WorkloadStatus, DefenceStatus, total=False):
    abandoned: list[AbandonedRow]
    repairs: int
    steps_trained: int
    bytes_exchanged: int
    bytes_per_step: int
    payload_bytes_per_step: float
    rounds_replayed: int
    rounds: int
    rounds_missed: int
    rounds_missed_in_row: int
    last_round_seconds: float | None
    group: int
    joined_early: int
    adoptions: int
    rollbacks: int
    fragments: list[FragmentRow]
    members: list[RoleRow]
