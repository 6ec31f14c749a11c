"""Snapshots of the nodes of a pipeline."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from murmura.node.commands.demo.cluster import Cluster, Snapshot, told


@dataclass(frozen=True, slots=True, kw_only=True)
class PipelineSnapshot(Snapshot):
    """One node of a pipeline."""

    stage: int | None = told("stage")
    counting_step: int | None = told("counting_step")
    """The step whose microbatches it is counting; None if it hosts no stage."""
    counted_in_step: int = told("microbatches_counted_in_step", 0)
    counted: int = told("microbatches_counted", 0)
    """Microbatches its stage has counted since it started."""
    in_flight: int = told("microbatches_in_flight", 0)
    """Microbatches that its trainer currently has in flight."""
    fetched_bytes: int = told("state_fetched_bytes", 0)
    """Bytes of stage state received from replicas."""
    leading: bool = told("leading", False)
    members_by_stage: Sequence[int] = told("members_by_stage", ())

    @property
    def hosting(self) -> bool:
        return self.up and self.stage is not None

    @property
    def rank(self) -> tuple[Any, ...]:
        return self.step or 0, self.leading

    def signs(self) -> tuple[Any, ...]:
        return self.state, self.stage, self.step, self.counted, self.fetched_bytes


@dataclass(frozen=True, slots=True)
class PipelineCluster(Cluster[PipelineSnapshot]):
    """All nodes of a pipeline."""

    SNAPSHOT: ClassVar[type[Snapshot]] = PipelineSnapshot

    @property
    def hosting(self) -> list[PipelineSnapshot]:
        return [snapshot for snapshot in self.snapshots if snapshot.hosting]

    @property
    def fewest_replicas(self) -> int:
        """The size of the smallest stage, or 0 until a node has reported the stages."""
        return min(self.latest.members_by_stage, default=0) if self.latest else 0

    def remarks(self) -> Sequence[str]:
        counts = self.latest.members_by_stage if self.latest else ()
        return ["peers per stage " + " ".join(map(str, counts))] if counts else []
