"""Snapshots of the nodes of a collective run."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from murmura.node.commands.demo.cluster import Cluster, Snapshot, View, mean, told


@dataclass(frozen=True, slots=True, kw_only=True)
class CollectiveSnapshot(Snapshot):
    """One peer of a collective run."""

    trained: int = told("steps_trained", 0)
    """Local steps that it has trained itself."""
    rounds: int = told("rounds", 0)
    missed: int = told("rounds_missed", 0)
    group: int = told("group", 0)
    """Peers in its last round."""
    joined_early: int = told("joined_early", 0)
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

    @property
    def finished(self) -> bool:
        return bool(self.up) and all(snapshot.finished for snapshot in self.up)


def view(steps: int) -> View[CollectiveCluster]:
    """Return the view for peers that train this many local steps."""

    def headline(cluster: CollectiveCluster) -> Iterator[str]:
        yield f"step {cluster.step}/{steps}"
        if (loss := mean(snapshot.held_out_loss for snapshot in cluster.up)) is not None:
            yield f"validation loss {loss:.3f}"
        if (loss := mean(snapshot.loss for snapshot in cluster.up)) is not None:
            yield f"mean training loss {loss:.3f}"
        yield f"{len(cluster.up)} nodes up"

    return View(
        snapshot=CollectiveSnapshot,
        cluster=CollectiveCluster,
        headline=headline,
        columns={
            "step": "step",
            "validation": "held_out_loss:.3f",
            "rounds": "rounds",
            "missed": "missed",
            "group": "group",
            "early": "joined_early",
        },
    )
