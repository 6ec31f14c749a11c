"""Snapshots of the nodes of a collective run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from murmura.node.commands.demo.cluster import Cluster, Snapshot, told


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectiveSnapshot(Snapshot):
    """One peer of a collective run."""

    trained: int = told("steps_trained", 0)
    """Local steps that it has trained itself."""
    rounds: int = told("rounds", 0)
    missed: int = told("rounds_missed", 0)
    adoptions: int = told("adoptions", 0)
    """Fragment outer states that it adopted from other peers."""
    exchanged_bytes: int = told("bytes_exchanged", 0)
    """Both directions of its own calls, so that the sum over nodes counts each byte once."""
    finished: bool = told("finished", False)

    def signs(self) -> tuple[Any, ...]:
        return self.state, self.step, self.rounds


@dataclass(frozen=True, slots=True)
class CollectiveCluster(Cluster[CollectiveSnapshot]):
    """All peers of a collective run."""

    SNAPSHOT: ClassVar[type[Snapshot]] = CollectiveSnapshot

    @property
    def finished(self) -> bool:
        return bool(self.up) and all(snapshot.finished for snapshot in self.up)
