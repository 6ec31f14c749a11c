"""The true family tree of a run's outer states, kept apart from what the peers believe."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any
from unittest import mock

from murmura.protocols.collective.plan import member_name
from murmura.protocols.ids import PeerID
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from testkit.world.processes import CURRENT


@dataclass(frozen=True, slots=True)
class Round:
    parent: bytes
    version: int
    members: tuple[bytes, ...]


class Lineages:
    """Watches the first fragment of every replica in this process.

    Args:
      adopted: called with a node's name, its step, and its old and new lineage hash.
    """

    def __init__(self, adopted: Callable[[str, int, bytes, bytes], None]) -> None:
        self._rounds: dict[bytes, Round] = {}
        """By the lineage hash of their result."""
        apply = Replica.apply
        adopt = Replica.adopt

        def applying(replica: Replica, fragment: int, mean: Any, new: History, **how: Any) -> None:
            apply(replica, fragment, mean, new, **how)
            if fragment == 0:
                self._rounds[new.hashes[0]] = Round(new.hashes[1], new.version, new.members)

        def adopting(replica: Replica, fragment: int, state: Any, new: History, **how: Any) -> None:
            version = replica.version
            old = replica.histories[fragment]
            adopt(replica, fragment, state, new, **how)
            if fragment == 0 and (process := CURRENT.get()):
                adopted(process.name, version, old.hashes[0], new.hashes[0])

        mock.patch.multiple(Replica, apply=applying, adopt=adopting).start()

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
