"""The core that spreads a team's newest announcement, and decides when a node changes its run.

Members only answer questions, because a question proves that its sender has an invite.

Invariant: a member can move this node only to a later run that the owner has permitted, and only
with the operator's consent. An announcement is verified before it is used, and replaces the stored
one only if its number is higher, so a replayed reply changes nothing. Without consent, it is stored
and passed on, but not entered. Announcements are pulled rather than pushed because each contains
the next run's invite, and a handshake proves only the caller's membership.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from murmura.protocols.core import ContactsFound, Received, Send, Tick
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.owner.amendments.chain import Signed
from murmura.protocols.owner.team.announcement import content_of, verified_untrusted
from murmura.protocols.schema import Natural
from murmura.protocols.wire.ports import VerifySignature

SERVICE: Final = "team"
_FOLLOWING_S: Final = 10.0
_OTHERWISE_S: Final = 300.0
"""The least time between two questions to one contact."""
_PER_CONTACT_S: Final = 2.0
"""Bounds the rate of questions in a large team."""
_REFUSED: Final = (
    "a member says that this node may not follow to the team's later run: the owner has excluded"
    " it, or that run has new data; ask the owner for a new invite"
)


@dataclass(frozen=True, slots=True)
class Question:
    number: Natural
    """That of the newest run that the sender knows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Reply:
    announcement: Signed | None = None
    refused: bool = False


@dataclass(frozen=True, slots=True)
class Founded:
    """This node starts the team's next run, or has started it."""

    now_s: float
    announcement: Signed


@dataclass(frozen=True, slots=True)
class Keep:
    """Store the newest announcement."""

    announcement: Signed


@dataclass(frozen=True, slots=True)
class Enter:
    """Store the announcement, and restart in its run."""

    announcement: Signed


Event: TypeAlias = Tick | ContactsFound | Received | Founded
Effect: TypeAlias = Send | Keep | Enter


class Member:
    """Implements `protocols.core.Core`.

    Args:
      run: the one that this process takes part in.
      stored: the newest announcement on disk.
      follows: the operator consents to later runs.
      owner: returns the run's present owner, or None if only the run file can tell.
      refuses: tells who may not take part in the run.
    """

    def __init__(
        self,
        run: RunID,
        stored: Signed | None,
        *,
        follows: bool,
        owner: Callable[[], PeerID | None],
        refuses: Callable[[PeerID], bool],
        verify: VerifySignature,
    ) -> None:
        self._run = run
        self._signed = stored
        self.newest = content_of(stored) if stored else None
        self._follows = follows
        self._owner = owner
        self._refuses = refuses
        self._verify = verify
        self._due_s: dict[PeerID, float] = {}
        self.obstacles: dict[PeerID, str] = {}
        """By contact: why its last reply was of no use."""

    @property
    def number(self) -> int:
        return self.newest.number if self.newest else 1

    @property
    def is_behind(self) -> bool:
        return self.newest is not None and self.newest.run != self._run

    @property
    def wake_at_s(self) -> float:
        return min(self._due_s.values(), default=math.inf)

    def start(self, now_s: float) -> Sequence[Effect]:
        return [Enter(self._signed)] if self._signed and self._follows and self.is_behind else []

    def handle(self, event: Event) -> Sequence[Effect]:
        effects: list[Effect] = []
        match event:
            case ContactsFound(now_s, peers):
                self._due_s = {peer: self._due_s.get(peer, now_s) for peer in peers}
                self.obstacles = {p: why for p, why in self.obstacles.items() if p in self._due_s}
            case Received(_, peer, reply):
                effects += self._receive(peer, reply)
            case Founded(_, signed):
                self._signed = signed
                self.newest = content_of(signed)
                effects.append(Enter(signed) if self.is_behind else Keep(signed))
        return [*effects, *self._ask(event.now_s)]

    def answer(self, peer: PeerID, question: Question, invited_to: RunID | None = None) -> Reply:
        """Answer a peer that has shown an invite to one of the team's runs, by default an earlier one."""
        if self.newest is None or question.number >= self.number:
            return Reply()
        if self._refuses(peer) or (self.is_behind and self.newest.access.refuses(peer)):
            return Reply(refused=True)
        if invited_to != self.newest.run and not self.newest.leads(peer):
            return Reply(refused=True)
        return Reply(announcement=self._signed)

    def _receive(self, peer: PeerID, reply: Reply) -> Iterator[Effect]:
        self.obstacles.pop(peer, None)
        if reply.refused:
            self.obstacles[peer] = _REFUSED
        if (signed := reply.announcement) is None:
            return
        try:
            found = verified_untrusted(signed, self._run, self._owner(), self._verify)
        except RemoteProtocolError as error:
            # The sender is not blamed, because this node may have missed a change of owner.
            self.obstacles[peer] = f"a later run was ignored: {error.reason}"
            return
        if found.number > self.number:
            self._signed = signed
            self.newest = found
            yield Enter(signed) if self._follows and self.is_behind else Keep(signed)

    def _ask(self, now_s: float) -> Iterator[Effect]:
        least_s = _FOLLOWING_S if self._follows else _OTHERWISE_S
        for peer, due_s in self._due_s.items():
            if now_s >= due_s:
                self._due_s[peer] = now_s + max(least_s, _PER_CONTACT_S * len(self._due_s))
                yield Send(peer, Question(self.number))
