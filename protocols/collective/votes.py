"""The vote on a round's mean. Each member asks the others, under the service `votes`."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated

from murmura.protocols.averaging.messages import MEMBERS_MAX
from murmura.protocols.collective.messages import FragmentIndex, LineageHash
from murmura.protocols.collective.plan import Name
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Natural, Size


@dataclass(frozen=True, slots=True)
class VoteWanted:
    """Names a round. The answer comes once the member has tested that round's mean."""

    fragment: FragmentIndex
    version: Natural
    line: LineageHash


@dataclass(frozen=True, slots=True)
class Vote:
    accepts: bool | None = None
    """None abstains."""
    distrusted: Annotated[tuple[Name, ...], Size(0, MEMBERS_MAX)] = ()


class Tally:
    """One peer's count. Its own test decides, unless enough other members contradict it.

    A majority can overrule a rejection, and half of the members an acceptance.

    Args:
      voters: the other members of the round.
      members: the size of the electorate. It includes members of recent rounds, so the peer that
        forms a group cannot create a majority by leaving some out.
    """

    def __init__(self, *, accepts: bool, voters: Collection[PeerID], members: int) -> None:
        self._accepts = accepts
        self._awaited = set(voters)
        self._missing = (members + 1) // 2 if accepts else members // 2 + 1

    def count(self, voter: PeerID, vote: Vote) -> None:
        if voter in self._awaited:
            self._awaited.remove(voter)
            self._missing -= vote.accepts is (not self._accepts)

    @property
    def agreeing_needed(self) -> int:
        """How many more votes would confirm our own."""
        return len(self._awaited) - self._missing + 1

    @property
    def accepted(self) -> bool | None:
        """None while the remaining votes could change the result."""
        if self._missing <= 0:
            return not self._accepts
        return self._accepts if self._missing > len(self._awaited) else None
