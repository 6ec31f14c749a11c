"""Snapshots of the nodes of a gossip run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from murmura.node.commands.demo.cluster import Cluster, Snapshot, mean, told


@dataclass(frozen=True, slots=True, kw_only=True)
class GossipSnapshot(Snapshot):
    """One peer of a gossip run."""

    accuracy: float | None = told("accuracy")
    """Validation accuracy in percent."""
    exchanges: int = told("snapshots", 0)
    """Snapshots of its model that it has pushed."""
    averages: int = told("averages", 0)
    refused: int = told("models_refused", 0)
    started_from: str = told("started_from", "")
    """The neighbour whose model it started from."""

    def signs(self) -> tuple[Any, ...]:
        return self.state, self.step, self.averages


@dataclass(frozen=True, slots=True)
class GossipCluster(Cluster[GossipSnapshot]):
    """All peers of a gossip run."""

    SNAPSHOT: ClassVar[type[Snapshot]] = GossipSnapshot
    SHARES_STEPS: ClassVar[bool] = False

    @property
    def mean_exchanges(self) -> float:
        return mean(snapshot.exchanges for snapshot in self.up) or 0.0

    @property
    def mean_accuracy(self) -> float | None:
        """None until every training peer has run validation."""
        found = [snapshot.accuracy for snapshot in self.up if snapshot.step]
        return None if None in found else mean(iter(found))

    def remarks(self) -> Sequence[str]:
        accuracy = self.mean_accuracy
        return [] if accuracy is None else [f"mean accuracy {accuracy:.1f} %"]
