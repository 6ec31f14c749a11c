"""The section of the mode `pipeline`."""

from typing import NotRequired, TypedDict

from murmura.protocols.status.mode import ModelStatus, TrainingSection
from murmura.protocols.status.services import MemberRow, RoleRow

# --- members ---


class StageMemberRow(RoleRow):
    stage: int | None


class MembershipStatus(TypedDict, total=False):
    stage: int | None
    member: bool
    synced: bool
    index: int | None
    lead: str | None
    leading: bool
    asked_to_stay: bool
    members_by_stage: list[int]
    members: list[StageMemberRow]
    training: bool
    microbatches_in_flight: int
    tensors_held_bytes: int
    expulsions: int
    members_found_false: int
    state_fetched_bytes: int
    state_fetch_seconds: float | None


class HostingStatus(TypedDict, total=False):
    """Empty on a node that hosts no stage."""

    calls_served: int
    calls_refused: int
    microbatches_counted: int
    counting_step: int
    microbatches_counted_in_step: int
    microbatches_per_second_alone: float
    queue: int
    compute_busy_seconds: float


class GenerationStatus(TypedDict, total=False):
    generation_sessions: int
    generation_cache_bytes: int
    generation_weight_copies: int
    generation_tokens: int


# --- copies ---


class StageCopyRow(TypedDict):
    """A stage's newest copy on other machines than its hosts."""

    stage: int
    step: int | None
    age_seconds: float | None
    holders: list[str]


class MissingStageRow(TypedDict):
    stage: int
    peer_id: str | None


class HandoverStatus(TypedDict):
    sent_bytes: int
    total_bytes: int
    needs_weights: bool


class CopiesSummary(TypedDict):
    step: int | None
    age_seconds: float | None
    stages: list[StageCopyRow]
    missing: list[MissingStageRow]
    wait_seconds: int | None
    only_here: NotRequired[list[str]]
    handover: HandoverStatus | None


class CopiesStatus(TypedDict, total=False):
    copy_sent_bytes: int
    copy_size_bytes: int | None
    copy_recipients: int
    stages_only_once: list[int]
    copies: CopiesSummary | None
    """None in a run without copies."""


# --- audits ---


class StageAuditRow(TypedDict):
    stage: int
    needed: bool
    audited_step: int | None
    obstacle: str | None


class AuditSubjectRow(MemberRow):
    stage: int
    step: int
    audited_step: int


class AccusationRow(AuditSubjectRow):
    accuser: str


class SuspensionRow(AuditSubjectRow):
    remaining_seconds: int


class AuditsSummary(TypedDict):
    halted: NotRequired[bool]
    stages: list[StageAuditRow]
    unchecked_steps: list[list[int]]
    accusations: list[AccusationRow]
    suspensions: list[SuspensionRow]


class AuditsStatus(TypedDict, total=False):
    audits_passed: int
    audits_failed: int
    audits: AuditsSummary | None
    """None in a run without audits."""


# --- performance ---


class StageHostRow(MemberRow):
    busy_share: float | None
    link_share: float | None
    layers_per_second: float | None


class StageRow(TypedDict):
    stage: int
    first_layer: int
    layers: int
    busy_share: float | None
    link_share: float | None
    hosts: list[StageHostRow]
    copies: int
    copy_step: int | None


class BottleneckRow(TypedDict):
    kind: str
    stage: int | None
    peer_id: str | None
    text: str


class RecutAdvice(TypedDict):
    layers: list[int]
    speedup: float
    text: str


class StagesStatus(TypedDict, total=False):
    stages: list[StageRow]
    """Empty until this node has been admitted."""
    bottleneck: BottleneckRow | None
    recut: RecutAdvice | None


class PipelineSection(
    TrainingSection,
    ModelStatus,
    GenerationStatus,
    MembershipStatus,
    CopiesStatus,
    AuditsStatus,
    StagesStatus,
    HostingStatus,
    total=False,
):
    tokens_per_second: float | None
    journal_problem: str | None
    history_given_up: str | None
