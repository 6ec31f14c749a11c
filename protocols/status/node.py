"""The whole status of a running node."""

from collections.abc import Mapping
from typing import Literal, NotRequired, TypedDict, cast

from murmura.protocols.status import services
from murmura.protocols.status.collective import CollectiveSection
from murmura.protocols.status.gossip import GossipSection
from murmura.protocols.status.mode import ModeSection
from murmura.protocols.status.moe import MoeSection
from murmura.protocols.status.pipeline import PipelineSection
from murmura.protocols.status.routed import HoldingSection, RoutedSection


class IdentityStatus(TypedDict):
    peer_id: str
    name: NotRequired[str | None]
    version: str
    pid: int
    started: str
    uptime_seconds: float
    addresses: list[str]
    state_dir: str


class LifeStatus(TypedDict):
    state: str
    """A `LifecycleState`, as text because a later release may add states."""
    reason: str
    since: str
    since_seconds: float
    saving: NotRequired[bool]
    delay: NotRequired[str | None]


class ResultStatus(TypedDict):
    """The outcome of a finished run."""

    path: str | None
    """Where a job has saved the model. The step and the validation loss are that model's."""
    step: int | None
    loss: float | None
    advice: str | None
    """The next command."""


class RunStatus(TypedDict):
    """Most values are None until the node has fetched its run."""

    run_id: str
    name: str | None
    mode: str | None
    model: NotRequired[str | None]
    data: NotRequired[str | None]
    steps: NotRequired[int | None]
    private: bool
    seconds_left: NotRequired[int | None]
    tokens_per_sample: NotRequired[float | None]
    learning_rate: NotRequired[float | None]
    applying: NotRequired[int | None]
    """The number of an amendment for which the members are regrouping."""
    result: NotRequired[ResultStatus | None]


class ComputingStatus(TypedDict):
    """The position within a long step or evaluation."""

    seconds: float
    layers_computed: int
    direction: Literal["forward", "backward"]
    layer: int
    layers: int


class TransportStatus(TypedDict, total=False):
    """Empty without p2pd."""

    pid: int | None
    restarts: int
    streams_refused: int
    memory_bytes: int | None
    memory_max_bytes: int | None
    memory_restarts: int


class RelayingStatus(TypedDict):
    """What this node relays for others."""

    on: bool
    circuits: int
    bytes: int
    refused: int


class HttpStatus(TypedDict):
    address: str
    connections: int
    connections_closed_early: int


class NetworkStatus(TypedDict):
    peers: int
    names: NotRequired[dict[str, str]]
    alone_since: NotRequired[str | None]
    transport: NotRequired[TransportStatus]
    reachable: NotRequired[str | None]
    reachable_through: NotRequired[int]
    no_way_in: NotRequired[bool]
    relayed_peers: NotRequired[list[str]]
    relay: NotRequired[RelayingStatus]
    clock_skew_seconds: float | None
    streams_served: int
    streams_refused: int
    bytes_held: int
    sent_bytes: NotRequired[int]
    received_bytes: NotRequired[int]
    faults: int
    http: NotRequired[HttpStatus | None]


class ResourcesStatus(TypedDict):
    memory_bytes: int | None
    cpu_seconds: float | None
    processes: int | None
    descriptors: int | None
    loop_lag_p50_ms: float
    loop_lag_p99_ms: float
    loop_lag_max_ms: float
    loop_lag_samples: int
    stalled_seconds: float
    task_seconds: float


class LimitsStatus(TypedDict):
    threads: int
    nice: int
    descriptors_max: int
    memory_max_bytes: int | None
    upload_mbit_s: float | None
    download_mbit_s: float | None


class Sections(TypedDict, total=False):
    """The section of each running service, by its name. A third party's mode adds its own name."""

    collective: CollectiveSection
    gossip: GossipSection
    moe: MoeSection
    pipeline: PipelineSection
    routed: RoutedSection

    amendments: services.AmendmentsSection
    bans: services.BansSection
    checkpoints: services.CheckpointsSection
    clock: services.ClockSection
    completion: services.CompletionSection
    connections: services.ConnectionsSection
    contributions: services.ContributionsSection
    delivery: services.DeliverySection
    devices: services.DevicesSection
    directory: services.DirectorySection
    duties: services.DutiesSection
    evidence: services.KnownSection
    gpu: services.GpuSection
    guests: services.AllowlistSection
    history: services.HistorySection
    holding: HoldingSection
    joining: services.JoiningSection
    names: services.KnownSection
    notices: services.NoticesSection
    pausing: services.PausingSection
    presence: services.PresenceSection
    punching: services.PunchingSection
    reach: services.ServiceSection
    receipts: services.ServiceSection
    relay: services.RelayLinkSection
    starter: services.ServiceSection
    team: services.TeamSection


def named_sections(sections: Sections) -> Mapping[str, ModeSection]:
    """Return the sections for a name that is known only at run time, such as the mode's.

    Every section can be read as a `ModeSection`, which requires no key.
    """
    return cast("Mapping[str, ModeSection]", sections)


class CurveColumns(TypedDict):
    """One list for each field of `node.stored.history.curves.Point`."""

    at_s: list[float]
    step: list[int | None]
    loss: list[float | None]
    held_out_loss: list[float | None]
    samples_per_second: list[float | None]
    peers: list[int]
    run_samples_per_second: NotRequired[list[float | None]]


class CurveMark(TypedDict):
    kind: str
    step: int
    text: str


class RunHistory(CurveColumns):
    validation: NotRequired[list[list[float | None]]]
    """Pairs of a step and its loss."""
    marks: NotRequired[list[CurveMark]]


class NodeStatus(TypedDict):
    schema_version: int
    time: str
    healthy: bool
    unhealthy_reasons: list[str]
    node: IdentityStatus
    life: LifeStatus
    run: RunStatus
    computing: NotRequired[ComputingStatus | None]
    network: NetworkStatus
    resources: ResourcesStatus
    limits: LimitsStatus
    services: Sections
    history: NotRequired[RunHistory]
    """Added by `murmura status --watch`, and to the last status of a page."""
    has_controls: NotRequired[bool]
    """Added by the control page."""
