"""The section of the mode `gossip`."""

from murmura.protocols.status.mode import SuspectRow, WholeModelSection
from murmura.protocols.status.services import RoleRow


class NeighbourRow(RoleRow):
    models: int
    refused: int
    pushes_taken: int
    last_model_seconds: float | None


class GossipSection(WholeModelSection, total=False):
    epoch: int
    snapshots: int
    started_from: str | None
    averages: int
    pushes_taken: int
    models_taken: int
    models_refused: int
    suspects: list[SuspectRow]
    rollbacks: int
    scale_median: float | None
    scale_max: float | None
    scales: dict[str, float]
    models_held_bytes: int
    neighbours_live: int
    members: list[NeighbourRow]
