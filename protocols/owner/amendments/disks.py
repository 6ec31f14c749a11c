"""Which states of a pipeline's stages its members have stored, whether or not they are training."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.models.state_calls import PartName
from murmura.protocols.owner.amendments.amendment import Digest
from murmura.protocols.schema import Natural, Size

SERVICE: Final = "disk"
STATES_MAX: Final = 256


@dataclass(frozen=True, slots=True, order=True)
class State:
    """A checkpoint or a copy."""

    step: Natural
    term: Natural
    part: PartName


@dataclass(frozen=True, slots=True)
class Disk:
    """A node's reply to the request `{}`."""

    origin: Digest
    """See `RunSpec.origin`."""
    states: Annotated[tuple[State, ...], Size(0, STATES_MAX)]
    """The furthest ones."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Furthest:
    """What the disks of the owner's node and the members that answer it amount to."""

    complete: Natural = 0
    """The last step of which they have every stage."""
    holder: PeerID | None = None
    """The node that has most of that step."""
    reached: Natural = 0
    """The last step of which they have any stage."""
    has_witness: bool = False
    """Another node has come at least as far as the last step that is complete on the owner's."""


def complete_steps(states: Iterable[State], parts: Collection[str]) -> list[int]:
    """Return the steps of which one term has every part, the furthest first."""
    found: dict[tuple[int, int], set[str]] = {}
    for state in states:
        found.setdefault((state.step, state.term), set()).add(state.part)
    whole = {step for (step, _), present in found.items() if present.issuperset(parts)}
    return sorted(whole, reverse=True)


def furthest(disks: dict[PeerID, Disk], me: PeerID, parts: Collection[str]) -> Furthest:
    states = [state for disk in disks.values() for state in disk.states]
    step = max(complete_steps(states, parts), default=0)
    own = max(complete_steps(disks[me].states, parts), default=0)
    return Furthest(
        complete=step,
        holder=max(disks, key=lambda peer: sum(s.step == step for s in disks[peer].states)),
        reached=max((state.step for state in states), default=0),
        has_witness=any(s.step >= own for peer in disks.keys() - {me} for s in disks[peer].states),
    )
