"""Snapshots of the nodes of a moe run."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

from murmura.node.commands.demo.cluster import Cluster, Snapshot, View, mean, told


@dataclass(frozen=True, slots=True, kw_only=True)
class MoeSnapshot(Snapshot):
    """One node of a moe run."""

    OF_THE_LIVING: ClassVar[frozenset[str]] = frozenset({"hosted"})

    hosted: int = told("experts_hosted", 0)
    alive: int = told("experts_alive", 0)
    """Experts that it knows to be alive."""
    adopted: int = told("experts_adopted", 0)
    lost: int = told("experts_lost", 0)
    failed: int = told("steps_failed", 0)
    """Steps that found too few experts."""
    call_ms: float | None = told("call_p50_ms")
    staleness: float | None = told("staleness")

    def signs(self) -> tuple[Any, ...]:
        return self.state, self.step, self.hosted, self.alive


@dataclass(frozen=True, slots=True)
class MoeCluster(Cluster[MoeSnapshot]):
    """All nodes of a moe run."""

    SHARES_STEPS: ClassVar[bool] = False

    @property
    def hosted(self) -> int:
        """Experts on nodes that are up."""
        return sum(snapshot.hosted for snapshot in self.up)


def view(steps: int, experts: int) -> View[MoeCluster]:
    """Return the view for nodes that each train this many batches."""

    def headline(cluster: MoeCluster) -> Iterator[str]:
        yield f"batch {cluster.mean_step:.0f}/{steps}"
        if (loss := mean(snapshot.loss for snapshot in cluster.up)) is not None:
            yield f"mean training loss {loss:.3f}"
        yield f"{cluster.hosted}/{experts} experts on {len(cluster.up)} nodes"

    return View(
        snapshot=MoeSnapshot,
        cluster=MoeCluster,
        headline=headline,
        columns={
            "batches": "step",
            "loss": "loss:.3f",
            "experts": "hosted",
            "adopted": "adopted",
            "lost": "lost",
            "call ms": "call_ms:.1f",
            "staleness": "staleness:.1f",
        },
    )
