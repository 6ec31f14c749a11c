"""The section of the mode `moe`."""

from typing import NotRequired, TypedDict

from murmura.protocols.status.mode import LocalTrainingStatus, SuspectRow, TrainingSection
from murmura.protocols.status.services import RoleRow


class ExpertRow(TypedDict):
    """One grid position. `steps`, `staleness` and `age_seconds` are known only for local experts."""

    expert: str
    hosts: list[str]
    replicas: NotRequired[list[str]]
    epoch: int | None
    """Counts changes of host."""
    here: bool
    replica_here: NotRequired[bool]
    rows: int | None
    """Sent by this node's layers."""
    steps: int | None
    staleness: float | None
    age_seconds: float | None


class ExpertHostRow(RoleRow):
    room: int | None
    answered: int
    failed: int
    wrong: int
    avoided: bool
    call_ms: float | None


class SearchStatus(TypedDict, total=False):
    search_p50_ms: float | None
    search_p95_ms: float | None
    look_up_p50_ms: float | None
    look_up_p95_ms: float | None


class CallStatus(SearchStatus, total=False):
    calls: int
    calls_absent: int
    calls_hedged: int
    call_p50_ms: float | None
    call_p95_ms: float | None


class MoeSection(TrainingSection, LocalTrainingStatus, CallStatus, total=False):
    parameters: int
    parameters_in_memory: int
    experts: int
    experts_alive: int
    experts_hosted: int
    experts_room: int
    experts_created: int
    experts_adopted: int
    experts_lost: int
    experts_given_up: int
    experts_handed_over: int
    experts_taken_over: int
    experts_taken_back: int
    replicas: int
    replica_of: int
    replica_averages: int
    snapshots_kept: int
    snapshots_kept_bytes: int
    answers_looked_at: int
    hosts_found_false: int
    steps_failed: int
    experts_missing: int
    gradients_missing: int
    staleness: float | None
    staleness_max: int | None
    stale_refused: int
    averages: int
    suspects: list[SuspectRow]
    grid: list[int]
    layers: list[str]
    members: list[ExpertHostRow]
    table: list[ExpertRow]
