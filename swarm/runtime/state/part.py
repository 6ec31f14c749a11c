"""A mode-independent piece of the model: the unit of state transfer, checkpointing and handoff."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True, slots=True, kw_only=True)
class PartFacts:
    """The metadata that a checkpoint stores with a part's tensors."""

    epoch: int = 0
    """Increases when a run or peer resumes from an older version, after which versions may repeat."""
    data_position: int | None = None
    """Batches or steps after which data loading resumes. None uses the version."""
    note: bytes = b""
    """Mode-specific data."""


def _no_facts(version: int) -> PartFacts:
    return PartFacts()


@dataclass(frozen=True, slots=True)
class Part:
    """A complete state, such as `stage/2`, `model` or `expert/ffn.3.17`; see `protocols.models.state_calls`.

    Complete means that it has everything the next step depends on.
    """

    name: str
    version: int
    """Grows with every change, e.g. optimizer steps applied."""
    snapshot: Callable[[], tuple[int, Mapping[str, Tensor]]]
    """Returns the version and copies of the tensors by name; runs on the compute thread."""
    load: Callable[[Mapping[str, Tensor]], None]
    """Replaces the state by tensors of the same names and shapes; runs on the compute thread."""
    facts: Callable[[int], PartFacts] = field(default=_no_facts)
    """Returns the metadata of a version; runs on the event loop."""
    matches: Callable[[bytes], bool] = lambda note: True
    """Whether a checkpoint of the same version, given its note, holds this state."""
    needs: tuple[str, ...] = ()
    """Parts without which this one cannot be resumed. Their newest checkpoints do not expire."""
    live: Callable[[], tuple[int, Mapping[str, Tensor]]] | None = None
    """Like `snapshot` without the copies, so that a large state can be streamed. The tensors may be
    on any device, and are valid until the compute thread's next task."""
    base: Callable[[], Sequence[Part]] = tuple
    """Returns the parts whose present state it continues. Without their checkpoints, its own is useless."""
    cadence_bytes: int = 0
    """The size that spaces its checkpoints, if parts of unequal size must agree. 0: the node's total."""
