"""The sections of the daemon's services, other than the mode's."""

from typing import NotRequired, TypedDict


class ServiceSection(TypedDict, total=False):
    """The keys that the supervisor adds to what a service returns."""

    up: bool
    restarts: int
    last_error: str | None


# --- the machine ---


class BansSection(ServiceSection):
    banned: int


class ClockSection(ServiceSection):
    times_set: int
    last_set_by_seconds: float | None


class ConnectionsSection(ServiceSection):
    replaced: int


class DirectoryHealthStatus(ServiceSection):
    state: str
    reason: str
    state_seconds: float
    process_restarts: int
    dht_peers: int
    greeted: dict[str, str]
    records_stored: int
    record_bytes: int
    records_refused: dict[str, int]
    lookups: int
    lookups_failed: int
    lookup_p50_seconds: float | None
    lookup_p95_seconds: float | None
    clock_skew_seconds: float | None


class DirectorySection(DirectoryHealthStatus):
    pid: int | None
    announced: int


class GpuSection(ServiceSection):
    device: str | None
    node_restarts: int


class NoticesSection(ServiceSection):
    cloud: str
    asked: int
    notice: str | None
    problem: str | None


class AllowanceStatus(ServiceSection, total=False):
    """Empty without a monthly limit."""

    month_bytes: int
    month_bytes_max: int


class PausingSection(AllowanceStatus):
    paused: bool
    reason: str | None
    until: str | None
    needs_resume: NotRequired[bool]
    seconds_left: NotRequired[int | None]
    is_resting: NotRequired[bool]
    is_manual: NotRequired[bool]
    outside_hours: NotRequired[bool]
    hours_waived: NotRequired[bool]
    hours: NotRequired[list[str]]
    warnings: NotRequired[list[str]]
    """About the rules that cannot work on this machine."""


class PunchingSection(ServiceSection):
    attempts: int
    punched: int


class RelayLinkSection(ServiceSection):
    """This node's use of a standalone relay."""

    address: str
    others: int | None
    problem: str | None


# --- members ---


class AllowlistSection(ServiceSection):
    guests: int
    knocking: int


class KnownSection(ServiceSection):
    """The number of names, or of proofs of cheating, that this node knows."""

    known: int


class DialRow(TypedDict):
    address: str
    ok: bool
    reason: str | None
    seconds_ago: float


class JoiningSection(ServiceSection):
    members_known: int
    founder: NotRequired[str | None]
    dialled: list[DialRow]


class MemberRow(TypedDict):
    peer_id: str


class RoleRow(MemberRow):
    role: str
    """What the member does now, such as "trains" or "spare"."""


class SelfReportRow(MemberRow):
    state: str
    problem: str | None
    pause_seconds_left: NotRequired[int | None]


class LastContactRow(MemberRow):
    seconds_ago: int
    may_be_further: bool
    has_stopped: NotRequired[bool]
    """It has announced its stop, and is not merely out of reach."""


class LeftRow(MemberRow):
    seconds_ago: int


class HoursRow(MemberRow):
    minutes_utc: list[list[int]]
    """Pairs of the minutes of the day at which the member starts and stops training."""


class ValidationRow(TypedDict):
    step: int
    loss: float


class PresenceSection(ServiceSection):
    reports: list[SelfReportRow]
    absent: list[MemberRow]
    last_contacts: NotRequired[list[LastContactRow]]
    left: NotRequired[list[LeftRow]]
    hours: NotRequired[list[HoursRow]]
    responding: NotRequired[int]
    others_left: NotRequired[bool]
    validation: NotRequired[ValidationRow | None]
    """The latest that a member has reported."""


class TeamSection(ServiceSection):
    following: bool
    number: int
    queued: list[str]
    upcoming: NotRequired[list[str]]
    warning: str | None


class DeviceRow(MemberRow):
    """A further node of this machine."""

    device: str
    state_dir: str
    running: bool
    stage: int | None
    restarts: int


class DevicesSection(ServiceSection):
    nodes: list[DeviceRow]


# --- the run ---


class AmendmentRow(TypedDict):
    number: int
    step: int | None
    summary: str


class AmendmentsSection(ServiceSection):
    owner: str
    applied: list[AmendmentRow]
    pending: list[AmendmentRow]


class RefusedCheckpointRow(TypedDict):
    path: str
    reason: str


class CheckpointFilesStatus(ServiceSection):
    newest: str | None
    version: int | None
    age_seconds: float | None
    count: int
    size_bytes: int
    written: int
    write_seconds: float | None
    cpu_seconds: float
    refused: list[RefusedCheckpointRow]


class CheckpointsSection(CheckpointFilesStatus):
    enabled: bool
    skipped: int
    problem: str | None


class CompletionSection(ServiceSection):
    awaited: list[str]
    """The members that still lack the final model."""


class ContributorRow(MemberRow):
    name: str | None
    accepted: int
    unconfirmed: int
    joined_step: int
    total: NotRequired[int]
    """The highest sum of `accepted` and `unconfirmed` so far."""
    per_second: NotRequired[float | None]
    """The speed at which it last worked."""
    is_idle: NotRequired[bool]


class ContributionsTable(TypedDict):
    unit: str
    contributors: list[ContributorRow]


class LifetimeWork(TypedDict):
    runs: int
    work: dict[str, int]
    """The amount in each unit."""


class ContributionsSection(ServiceSection, ContributionsTable):
    lifetime: NotRequired[LifetimeWork]
    problem: str | None


class DeliverySection(ServiceSection):
    awaited: str | None
    """The owner, while this node keeps the result for it."""
    final_step: NotRequired[int | None]


class DutiesSection(ServiceSection):
    served_bytes: int


class HistorySection(ServiceSection):
    file: str
    problem: str | None
    step: NotRequired[int | None]
    loss: NotRequired[float | None]
    validation: NotRequired[ValidationRow | None]
    """These are the last on record, which a paused node also knows."""
