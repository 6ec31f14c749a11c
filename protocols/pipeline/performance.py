"""What a node reports about its speed and memory. The request of the service is empty.

Reports cannot be verified. They decide what `murmura status` shows, and which members host which
layers. A false one can slow the run, as a slow host can.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.amendment import Recut
from murmura.protocols.pipeline.messages import Flops
from murmura.protocols.pipeline.view import Member, View
from murmura.protocols.schema import Range, Size
from murmura.protocols.wire.untrusted import decoder_of

PERFORMANCE_SERVICE: Final = "performance"
SPEED_MIN: Final = 1e-9
SPEED_MAX: Final = 1e9

Share = Annotated[float, Range(0.0, 1.0)]
Layers = Annotated[int, Range(0, 1024)]
Span = Annotated[tuple[Layers, ...], Size(2, 2)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Capacity:
    """The most layers that a node can hold, by the position of its stage."""

    first: Layers
    middle: Layers
    last: Layers
    only: Layers

    def at(self, *, is_first: bool, is_last: bool) -> int:
        if is_first:
            return self.only if is_last else self.first
        return self.last if is_last else self.middle


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing:
    """A host's work in recent steps."""

    layers_per_second: Annotated[float, Range(SPEED_MIN, SPEED_MAX)]
    """Both passes of one microbatch through one layer, per second of computation."""
    busy_share: Share
    link_share: Share
    """The shares of a step in which it computes, and in which it uploads to adjacent stages."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """What a member adds to its report in a run with spares. Zero stands for not measured."""

    flops: Flops = 0.0
    upload_bytes_s: Annotated[float, Range(0.0, 1e12)] = 0.0
    insists: bool = False
    """See `JoinWanted`."""
    plans: Annotated[tuple[Recut, ...], Size(0, 2)] = ()
    """From the leader: other hosts for the present stages, and other stages."""
    prepared: Annotated[tuple[Span, ...], Size(0, 2)] = ()
    """The start and stop of the planned layers whose base weights it has."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Performance:
    ADDED: ClassVar[tuple[str, ...]] = ("offer",)

    stage: Annotated[int, Range(0, 1023)] | None = None
    """The stage whose complete state it has loaded."""
    capacity: Capacity | None = None
    """None if it hosts nothing, or is leaving."""
    timing: Timing | None = None
    """None until it has worked on a step."""
    is_loading: bool = False
    """It is making progress in downloading or building its stage."""
    offer: Offer | None = None


def loading_hosts(view: View, stages: int, reports: Mapping[PeerID, Performance]) -> list[Member]:
    """Return a loading host of each stage that none serves, or nothing if one has no such host."""
    awaited = []
    for stage in range(stages):
        hosts = [member for member in view.replicas(stage) if member.peer in reports]
        if any(reports[host.peer].stage == stage for host in hosts):
            continue
        loading = [host for host in hosts if reports[host.peer].is_loading]
        if not loading:
            return []
        awaited.append(loading[0])
    return awaited


performance_untrusted = decoder_of(Performance)
