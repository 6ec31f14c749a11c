"""The core that spreads a run's amendments, and decides when a node enters a new phase.

Members tell each other the rank of their chain, and the one that is ahead sends its own. A node
keeps training until it has the files of the new phase, so an owner who disappears blocks no one.

Invariant: the node's chain is signed by the run's owners, and its rank never falls. Each link of a
received chain is verified against the owner and the digest of the link before it, so a member that
relays a chain can withhold it but not alter it. A chain is adopted only if it ranks higher. Ranks
are totally ordered, so members that stay in contact end with the same chain in whatever order
messages arrive, even if the owner has signed two. A `Prepared` for a phase that has been superseded
is ignored, so a slow download cannot lead the node back.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from murmura.protocols.core import Blame, ContactsFound, Received, Send, Tick
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.chain import Chain, Links, Rank
from murmura.protocols.wire.ports import VerifySignature

SERVICE: Final = "amendments"
_RETRY_S: Final = 2.0
_REPEAT_S: Final = 60.0
"""The interval between announcements to one peer doubles from the first to the second."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    rank: Rank | None = None
    chain: Links | None = None
    refused: bool = False
    """The receiver is banned or not on the allowlist, and is told nothing else."""


@dataclass(frozen=True, slots=True)
class Amended:
    """The owner has added an amendment on this node."""

    now_s: float
    chain: Chain


@dataclass(frozen=True, slots=True)
class Prepared:
    """The files of this chain's phase are on disk."""

    now_s: float
    chain: Chain


@dataclass(frozen=True, slots=True)
class Adopt:
    """Store the chain, and enforce its allowlist and bans."""

    chain: Chain


@dataclass(frozen=True, slots=True)
class Prepare:
    """Get the files of this chain's phase, instead of any earlier ones."""

    chain: Chain


@dataclass(frozen=True, slots=True)
class Enter:
    """Restart training in this chain's phase."""

    chain: Chain


Event: TypeAlias = Tick | ContactsFound | Received | Amended | Prepared
Effect: TypeAlias = Send | Blame | Adopt | Prepare | Enter


class Follower:
    """Implements `protocols.core.Core`.

    Args:
      chain: the newest one on disk.
      active: the one whose phase this process trains.
      refuses: tells who may not take part.
    """

    def __init__(
        self,
        chain: Chain,
        active: Chain,
        verify: VerifySignature,
        refuses: Callable[[PeerID], bool],
    ) -> None:
        self.chain = chain
        self._wanted = active.rank.phase_digest
        self._verify = verify
        self._refuses = refuses
        self._due: dict[PeerID, tuple[float, float]] = {}
        """By contact: the time of the next announcement, and the interval after it."""
        self._refused_by: PeerID | None = None
        self.has_compared = False
        """A member's chain has turned out to be no newer than ours."""
        self._accepted_by: set[PeerID] = set()

    @property
    def wake_at_s(self) -> float:
        return min((due_s for due_s, _ in self._due.values()), default=math.inf)

    @property
    def is_excluded(self) -> bool:
        """A member has refused this node, and no contact accepts it."""
        return self._refused_by is not None and not self._accepted_by

    def start(self, now_s: float) -> Sequence[Effect]:
        return list(self._prepare())

    def handle(self, event: Event) -> Sequence[Effect]:
        effects: list[Effect] = []
        match event:
            case ContactsFound(now_s, peers):
                self._due = {peer: self._due.get(peer, (now_s, _RETRY_S)) for peer in peers}
                self._accepted_by &= set(peers)
            case Received(now_s, peer, message):
                effects += self._receive(now_s, peer, message)
            case Amended(now_s, chain):
                effects += self._adopt(now_s, chain)
            case Prepared(_, chain) if chain.rank.phase_digest == self._wanted:
                effects.append(Enter(self.chain))
        return [*effects, *self._announce(event.now_s)]

    def _receive(self, now_s: float, peer: PeerID, message: Message) -> Iterator[Effect]:
        if message.refused:
            self._refused_by = peer
            self._accepted_by.discard(peer)
            # It may lack the amendment that admits this node.
            if self.chain.entries and not self._refuses(peer):
                yield Send(peer, Message(chain=self.chain.links))
        elif message.chain is not None:
            try:
                chain = self.chain.verified_untrusted(message.chain, self._verify)
            except RemoteProtocolError as error:
                yield Blame(peer, error.reason)
            else:
                self.has_compared = True
                yield from self._adopt(now_s, chain)
        elif self._refuses(peer):
            yield Send(peer, Message(refused=True))
        elif message.rank is not None:
            self._refused_by = None
            self._accepted_by.add(peer)
            self.has_compared |= message.rank <= self.chain.rank
            if message.rank < self.chain.rank:
                yield Send(peer, Message(chain=self.chain.links))
            elif message.rank > self.chain.rank:
                yield Send(peer, Message(rank=self.chain.rank))

    def _adopt(self, now_s: float, chain: Chain) -> Iterator[Effect]:
        if chain.rank > self.chain.rank:
            self.chain = chain
            self._due = dict.fromkeys(self._due, (now_s, _RETRY_S))
            yield Adopt(chain)
            yield from self._prepare()

    def _prepare(self) -> Iterator[Effect]:
        if self._wanted != self.chain.rank.phase_digest:
            self._wanted = self.chain.rank.phase_digest
            yield Prepare(self.chain)

    def _announce(self, now_s: float) -> Iterator[Effect]:
        for peer, (due_s, interval_s) in self._due.items():
            if now_s >= due_s:
                self._due[peer] = now_s + interval_s, min(_REPEAT_S, 2 * interval_s)
                refused = self.chain.access.refuses(peer)
                yield Send(
                    peer, Message(refused=True) if refused else Message(rank=self.chain.rank)
                )
