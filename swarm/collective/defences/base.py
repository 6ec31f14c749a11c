"""The interface between a peer and its defence."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective.claims import Claim
from murmura.protocols.collective.events import BeginRound, Contest, FetchState
from murmura.protocols.collective.plan import Plan
from murmura.protocols.collective.spot_checks import SpotCheck
from murmura.protocols.ids import PeerID
from murmura.protocols.status.collective import DefenceStatus
from murmura.swarm.collective.replica.history import History
from murmura.swarm.runtime.averaging.all_reduce import Averaged, Averager
from murmura.swarm.runtime.averaging.commitments import Committer
from murmura.swarm.runtime.averaging.encoded import Vector
from murmura.swarm.runtime.calls.endpoints import Endpoint


class MeanRejectedError(Exception):
    """The round's mean must not be applied. `ours`: this peer's own update is a cause."""

    def __init__(self, reason: str, *, ours: bool) -> None:
        super().__init__(reason)
        self.ours = ours


@dataclass(frozen=True, slots=True)
class Submission:
    """This peer's part in a round."""

    round: BeginRound
    update: Tensor
    samples: float
    claim_of: Callable[[Member], Claim]
    """Bounds what a member says of its own work."""


class Defence:
    """Trusts every member. That suits a peer without data, which only fetches the final model."""

    committer: Committer | None = None
    """Signs and checks the vectors of each exchange."""
    computes_loss = False
    """Whether `prefers` can compare two models."""
    suspended: frozenset[PeerID] = frozenset()

    def open(
        self, averager: Averager, start: Callable[..., None], changed: Callable[[], None]
    ) -> None:
        """`start` runs a task in the background, and `changed` reports a change of `suspended`."""

    def wire(self) -> dict[str, Endpoint]:
        return {}

    def found(self, peers: tuple[PeerID, ...]) -> None:
        """Called with the members that the DHT lists."""

    def is_used(self, peer: PeerID) -> bool:
        """Tell whether a member's updates count."""
        return True

    def weight(self, wanted: float) -> float:
        """Return the weight that this peer claims for its update."""
        return wanted

    def used(self, members: Sequence[PeerID], stated: Sequence[float]) -> list[float]:
        """Return the effective weights of a round's members."""
        return list(stated)

    async def guard(self, own: Submission, average: Callable[[], Awaitable[Averaged]]) -> Averaged:
        """Return the result of `average` once it is accepted. Raises MeanRejectedError."""
        return await average()

    async def spot_check(self, check: SpotCheck, mean: Vector) -> tuple[bool, ...]:
        """Return the outcomes of a check of an accepted mean; none if we cannot compute the loss."""
        return ()

    async def let_finish(self, fragment: int, votes_s: float) -> None:
        """Wait for a test that is in progress, and then for the votes for at most `votes_s`."""

    async def admits(
        self, wanted: FetchState, state: Mapping[str, Tensor], history: History | None = None
    ) -> bool:
        """Tell whether a fetched state may replace ours."""
        return True

    async def prefers(
        self,
        contest: Contest,
        states: Sequence[Mapping[str, Tensor]],
        version: int,
        plan: Plan | None = None,
    ) -> bool:
        """Tell whether the fragments of a model that is clearly ahead, or behind, replace ours.

        Raises FetchError if the data to decide that is unavailable.
        """
        return True

    def advanced(self) -> None:
        """Called when the first fragment has a new outer state."""

    @property
    def is_distrusted(self) -> bool:
        """Whether the other members reject this peer's updates."""
        return False

    def detail(self) -> DefenceStatus:
        return {}
