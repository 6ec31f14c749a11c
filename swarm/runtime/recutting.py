"""The interface of a mode whose stages an amendment can cut again. Does not import torch."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Protocol, TypeAlias, runtime_checkable

from murmura.protocols.owner.amendments.amendment import Recut
from murmura.protocols.schema import Natural, Size
from murmura.swarm.runtime.state.checkpoint import Checkpoint

StoredBeyond: TypeAlias = Callable[[int], AsyncGenerator[list[Checkpoint], None]]
"""Yields the members' unverified files of each complete step after this one, the furthest first."""


@dataclass(frozen=True, slots=True)
class Gathered:
    """A cut, and the step from which it can continue."""

    cut: Recut
    step: Natural
    warnings: Annotated[tuple[Annotated[str, Size(1, 1000)], ...], Size(0, 8)] = ()


class Recutter(Protocol):
    def hold(self, seconds: float) -> bool:
        """Commit no further step for this long. Return whether none is being committed or applied."""
        ...

    def is_due(self) -> bool:
        """Return whether the owner's node should recut the run without being asked. Poll it."""
        ...

    async def propose(self, stages: int) -> Recut:
        """Return the cut for the present members; 0 chooses the stages. Raises NotReadyError."""
        ...

    async def gather(self, cut: Recut, path: Path, stored: StoredBeyond) -> Gathered:
        """Write a held run's state as in `swarm.runtime.state.portable`. Raises NotReadyError, OSError."""
        ...


@runtime_checkable
class Recutting(Protocol):
    """Additional interface of a `Mode`."""

    def recutter(self) -> Recutter | None:
        """Return None while the mode does not run."""
        ...
