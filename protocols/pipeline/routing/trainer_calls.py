"""A trainer's state for each call in flight."""

from __future__ import annotations

from dataclasses import dataclass, field

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.grants import Grant
from murmura.protocols.pipeline.routing.route import Backoff, CountedAt, Hop, Route
from murmura.protocols.pipeline.steps.tally import Attempt


@dataclass(slots=True)
class Call:
    peer: PeerID
    route: Route | None
    stage: int = 0
    hop: Hop | None = None
    attempt: Attempt | None = None
    started_s: float = 0.0
    size: float = 0.0
    claim: Claim | None = None
    incarnation: int | None = None
    """The peer's incarnation. A later one has not received the call."""

    @property
    def retry(self) -> Backoff:
        asker = self.claim if self.claim is not None else self.route
        assert asker is not None
        return asker.retry


@dataclass(slots=True)
class Claim:
    """A lease that is not fresh. Its microbatches wait until every member that may have counted them has answered."""

    ids: int
    grant: Grant
    waiting: set[PeerID]
    counted: dict[tuple[int, int], CountedAt]
    before: dict[int, Route]
    """The routes of these microbatches under an older lease."""
    retry: Backoff = field(default_factory=Backoff)
    asking: set[PeerID] = field(default_factory=set)
    """The members of `waiting` with a call in flight."""

    @property
    def generation(self) -> int:
        return self.grant.generation

    @property
    def has_to_ask(self) -> bool:
        return len(self.waiting) > len(self.asking)
