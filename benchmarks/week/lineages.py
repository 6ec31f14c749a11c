"""The true family tree of a run's outer states, kept apart from what the peers believe."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from murmura.protocols.collective.plan import member_name
from murmura.protocols.ids import PeerID
from murmura.swarm.collective.replica.history import History


@dataclass(frozen=True, slots=True)
class Round:
    parent: bytes
    version: int
    members: tuple[bytes, ...]


class Lineages:
    """Of the first fragment."""

    def __init__(self) -> None:
        self._rounds: dict[bytes, Round] = {}
        """By the lineage hash of their result."""

    def add(self, history: History) -> None:
        self._rounds[history.hashes[0]] = Round(history.hashes[1], history.version, history.members)

    def rounds_to(self, lineage_hash: bytes) -> Iterator[Round]:
        """Yield the rounds that produced a state, newest first."""
        while (last := self._rounds.get(lineage_hash)) is not None:
            yield last
            lineage_hash = last.parent

    def has_member(self, lineage_hash: bytes, peer: PeerID) -> bool:
        return any(member_name(peer) in each.members for each in self.rounds_to(lineage_hash))

    def abandoned(self, old: bytes, new: bytes, peer: PeerID, first_step: int) -> tuple[int, int]:
        """Return the rounds and the steps that a peer took part in, and that `new` lacks."""
        kept = set(self.rounds_to(new))
        rounds = 0
        steps = 0
        for each in self.rounds_to(old):
            if each not in kept and member_name(peer) in each.members:
                parent = self._rounds.get(each.parent)
                since = parent.version if parent else first_step
                rounds = rounds + 1
                steps = steps + each.version - since
        return rounds, steps
