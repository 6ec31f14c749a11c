"""Snapshots of the nodes of a moe run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from murmura.node.commands.demo.cluster import Cluster, Snapshot, told


@dataclass(frozen=True, slots=True, kw_only=True)
class MoeSnapshot(Snapshot):
    """One node of a moe run."""

    hosted: int = told("experts_hosted", 0)
    alive: int = told("experts_alive", 0)
    """Experts that it knows to be alive."""
    adopted: int = told("experts_adopted", 0)
    lost: int = told("experts_lost", 0)
    failed: int = told("steps_failed", 0)
    """Steps that found too few experts."""

    def signs(self) -> tuple[Any, ...]:
        return self.state, self.step, self.hosted, self.alive


@dataclass(frozen=True, slots=True)
class MoeCluster(Cluster[MoeSnapshot]):
    """All nodes of a moe run."""

    SNAPSHOT: ClassVar[type[Snapshot]] = MoeSnapshot
    SHARES_STEPS: ClassVar[bool] = False

    @property
    def hosted(self) -> int:
        """Experts on nodes that are up."""
        return sum(snapshot.hosted for snapshot in self.up)

    def remarks(self) -> Sequence[str]:
        return [f"{self.hosted} experts"]
