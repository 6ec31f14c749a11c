"""Snapshots of the nodes of a pipeline."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from murmura.node.commands.demo.cluster import Cluster, Snapshot, View, told


@dataclass(frozen=True, slots=True, kw_only=True)
class PipelineSnapshot(Snapshot):
    """One node of a pipeline."""

    OF_THE_LIVING: ClassVar[frozenset[str]] = frozenset({"in_flight"})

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
    tokens_per_second: float | None = told("tokens_per_second")
    members_by_stage: Sequence[int] = told("members_by_stage", ())

    @property
    def hosting(self) -> bool:
        return self.up and self.stage is not None

    @property
    def rank(self) -> tuple[Any, ...]:
        return self.step or 0, self.leading

    @property
    def step_shown(self) -> str | None:
        if self.step is None:
            return None
        return f"{self.step} (leads)" if self.leading and self.up else str(self.step)

    def signs(self) -> tuple[Any, ...]:
        return self.state, self.stage, self.step, self.counted, self.fetched_bytes


@dataclass(frozen=True, slots=True)
class PipelineCluster(Cluster[PipelineSnapshot]):
    """All nodes of a pipeline."""

    @property
    def hosting(self) -> list[PipelineSnapshot]:
        return [snapshot for snapshot in self.snapshots if snapshot.hosting]

    @property
    def fewest_replicas(self) -> int:
        """The size of the smallest stage, or 0 until a node has reported the stages."""
        return min(self.latest.members_by_stage, default=0) if self.latest else 0


def view(steps: int) -> View[PipelineCluster]:
    """Return the view for a pipeline run of this many steps."""

    def headline(cluster: PipelineCluster) -> Iterator[str]:
        latest = cluster.latest
        assert latest is not None
        yield f"step {cluster.step}/{steps}"
        if latest.loss is not None:
            yield f"loss {latest.loss:.3f}"
        if latest.held_out_loss is not None:
            yield f"validation {latest.held_out_loss:.3f}"
        if latest.tokens_per_second:
            yield f"{latest.tokens_per_second:,.0f} tokens/s"
        yield "peers per stage " + " ".join(map(str, latest.members_by_stage))
        yield f"{len(cluster.up)} nodes up"

    return View(
        snapshot=PipelineSnapshot,
        cluster=PipelineCluster,
        headline=headline,
        columns={
            "stage": "stage",
            "step": "step_shown",
            "counted": "counted",
            "in flight": "in_flight",
        },
    )
