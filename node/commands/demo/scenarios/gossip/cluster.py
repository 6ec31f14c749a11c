"""Snapshots of the nodes of a gossip run."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar

from murmura.node.commands.demo.cluster import Cluster, Snapshot, View, mean, told


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipSnapshot(Snapshot):
    """One peer of a gossip run."""

    OF_THE_LIVING: ClassVar[frozenset[str]] = frozenset({"neighbours"})

    accuracy: float | None = told("accuracy")
    """Validation accuracy in percent."""
    exchanges: int = told("snapshots", 0)
    """Snapshots of its model that it has pushed."""
    averages: int = told("averages", 0)
    neighbours: int = told("neighbours_live", 0)
    models_taken: int = told("models_taken", 0)
    refused: int = told("models_refused", 0)
    started_from: str = told("started_from", "")
    """The neighbour whose model it started from."""

    def signs(self) -> tuple[Any, ...]:
        return self.state, self.step, self.averages


@dataclass(frozen=True, slots=True)
class GossipCluster(Cluster[GossipSnapshot]):
    """All peers of a gossip run."""

    SHARES_STEPS: ClassVar[bool] = False

    @property
    def mean_exchanges(self) -> float:
        return mean(snapshot.exchanges for snapshot in self.up) or 0.0

    @property
    def mean_accuracy(self) -> float | None:
        """None until every training peer has run validation."""
        found = [snapshot.accuracy for snapshot in self.up if snapshot.step]
        return None if None in found else mean(iter(found))


def view(steps: int) -> View[GossipCluster]:
    """Return the view for peers that each train this many batches."""

    def headline(cluster: GossipCluster) -> Iterator[str]:
        yield f"batch {cluster.mean_step:.0f}/{steps}"
        if cluster.mean_accuracy is not None:
            yield f"mean accuracy {cluster.mean_accuracy:.1f} %"
        if (loss := mean(snapshot.loss for snapshot in cluster.up)) is not None:
            yield f"mean training loss {loss:.3f}"
        yield f"{len(cluster.up)} nodes up"

    return View(
        snapshot=GossipSnapshot,
        cluster=GossipCluster,
        headline=headline,
        columns={
            "batches": "step",
            "accuracy %": "accuracy:.1f",
            "averages": "averages",
            "neighbours": "neighbours",
            "models": "models_taken",
            "refused": "refused",
        },
    )
