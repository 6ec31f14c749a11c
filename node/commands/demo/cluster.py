"""Snapshots of the demo's nodes. Pure: plain values built from `murmura status`.

This module has the fields common to all modes. Scenarios extend Snapshot and Cluster with what
their faults and bounds need. The screen shows the status itself, as other commands do.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, ClassVar, Final, Generic, Self, TypeVar

from murmura.node.stored.status_view.sections import section_of
from murmura.protocols.status.node import NodeStatus

ClusterT = TypeVar("ClusterT", bound="Cluster[Any]")
SnapshotT = TypeVar("SnapshotT", bound="Snapshot")
_KEY: Final = "key"


def told(key: str, default: Any = None) -> Any:
    """Define a Snapshot field that is read from `key` in the mode's status section, once present."""
    return field(default=default, metadata={_KEY: key})


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """The state of one node at one poll."""

    name: str
    role: str
    """Its part in the scenario, such as `joins late`; empty for an ordinary node."""
    fate: str
    """`up`, `killed` or `drained`."""
    state: str = "starting"
    peer_id: str = ""
    step: int | None = told("step")
    """The optimizer steps known to this node: the run's or its own."""
    waiting_for: str = told("waiting_for", "")
    problem: str = told("data_problem", "")
    """Why it cannot train."""
    status: NodeStatus | None = field(default=None, repr=False)
    """None until the node has answered."""

    @classmethod
    def of(cls, status: NodeStatus, *, name: str, role: str) -> Self:
        """Build the snapshot of a running node from its status."""
        section: Mapping[str, Any] = section_of(status)
        keys = {item.name: item.metadata[_KEY] for item in fields(cls) if _KEY in item.metadata}
        found = {item: section[key] for item, key in keys.items() if section.get(key) is not None}
        state = status["life"]["state"]
        peer_id = status["node"]["peer_id"]
        return cls(
            name=name, role=role, fate="up", state=state, peer_id=peer_id, status=status, **found
        )

    @property
    def up(self) -> bool:
        return self.fate == "up"

    @property
    def rank(self) -> tuple[Any, ...]:
        """A sort key that is larger for a more up-to-date node."""
        return (self.step or 0,)

    def signs(self) -> tuple[Any, ...]:
        """Return a value that changes whenever this node's state does."""
        return self.state, self.step


@dataclass(frozen=True, slots=True)
class Cluster(Generic[SnapshotT]):
    """The snapshots of all nodes at one poll, in start order."""

    SNAPSHOT: ClassVar[type[Snapshot]]
    SHARES_STEPS: ClassVar[bool] = True
    """False if each node counts its own steps."""

    snapshots: Sequence[SnapshotT]

    @property
    def up(self) -> Sequence[SnapshotT]:
        return [snapshot for snapshot in self.snapshots if snapshot.up]

    @property
    def step(self) -> int:
        """The latest step known to any running node."""
        return max((snapshot.step or 0 for snapshot in self.up), default=0)

    @property
    def mean_step(self) -> float:
        """Over the nodes that train."""
        return mean(snapshot.step or None for snapshot in self.up) or 0.0

    @property
    def position(self) -> float:
        """The step by which faults are scheduled."""
        return self.step if self.SHARES_STEPS else self.mean_step

    @property
    def latest(self) -> SnapshotT | None:
        """The most up-to-date node."""
        known = [snapshot for snapshot in self.up if snapshot.step is not None]
        return max(known, key=lambda snapshot: snapshot.rank, default=None)

    def remarks(self) -> Sequence[str]:
        """Return what the progress line adds to the figures of the most up-to-date node."""
        return ()

    def find(self, name: str) -> SnapshotT:
        return next(snapshot for snapshot in self.snapshots if snapshot.name == name)

    def progress(self) -> object:
        """Return a value that changes whenever any node's state does."""
        return tuple(snapshot.signs() for snapshot in self.up)


def mean(values: Iterator[float | None]) -> float | None:
    """Return the mean of the known values, or None if there are none."""
    known = [value for value in values if value is not None]
    return sum(known) / len(known) if known else None
