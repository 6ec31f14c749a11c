"""A cache of the DHT records under each prefix: which experts are alive, and where.

Rules:
- Cached records are used immediately, however old, until they expire. They refresh in the background.
- A prefix without live experts is cached as empty for only `negative_s`, since a host may join.
- An unresponsive host's records are ignored until it publishes a newer one.
- A host whose experts return wrong outputs is ignored for a while, whatever it publishes.
- Only hosts of an expert's highest generation count: an older one may not know that it was replaced.
  An unreachably high generation is fabricated, and ignored.
- The replicas that a host lists are called too, until its record expires, even if the host is down.
- A prefix used only by searches is evicted once unused, so a large grid is never watched as a whole.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.generation import plausible
from murmura.protocols.moe.messages import Stated
from murmura.protocols.moe.uid import ExpertUID, Grid, Place, Prefix

UNUSED_S: Final = 60.0
"""How long a prefix keeps being refreshed after the last search that used it."""


@dataclass(frozen=True, slots=True)
class HostStatement:
    """One host's record under a prefix."""

    peer: PeerID
    stated: tuple[Stated, ...]
    until_s: float
    """By our clock."""
    issued_s: float
    """By the host's own clock: compared only with others of its records."""


@dataclass(frozen=True, slots=True, order=True)
class HostRecord:
    """A host's claim to an expert. The claim that sorts first wins."""

    rank: tuple[int, bytes] = field(init=False, repr=False)
    epoch: int
    peer: PeerID

    def __post_init__(self) -> None:
        object.__setattr__(self, "rank", (-self.epoch, bytes(self.peer)))


@dataclass(slots=True)
class _Known:
    asked_s: float
    whole: bool
    """All peers that may hold records were asked, not only the first that held some."""
    statements: dict[PeerID, HostStatement]
    children: dict[int, list[tuple[Stated, HostStatement]]]
    """Coordinate -> (entry, the statement that contains it)."""


class PrefixView:
    """The cached records under each prefix.

    Args:
      fresh_s: the refresh interval of a prefix in use.
      negative_s: how long searches treat an empty prefix as empty without a new lookup.
    """

    def __init__(self, *, fresh_s: float, negative_s: float | None = None) -> None:
        self._fresh_s = fresh_s
        self._negative_s = 5 * fresh_s if negative_s is None else negative_s
        self._known: dict[Prefix, _Known] = {}
        self._wanted: dict[Prefix, float] = {}
        """Until when each is kept fresh."""
        self._doubted: dict[PeerID, float] = {}
        """Each host's records issued up to this time are ignored."""
        self._distrusted_until_s: dict[PeerID, float] = {}
        self._own: dict[ExpertUID, int] = {}
        self._own_replicas: dict[ExpertUID, tuple[PeerID, ...]] = {}
        self._me: PeerID | None = None

    def want(self, prefixes: Iterable[Prefix]) -> None:
        """Keep these fresh from now on."""
        self._wanted.update(dict.fromkeys(prefixes, math.inf))

    def use(self, prefix: Prefix, now_s: float) -> None:
        """Keep a prefix fresh for a while, because a search uses it."""
        self._wanted[prefix] = max(self._wanted.get(prefix, 0.0), now_s + UNUSED_S)

    @property
    def wanted(self) -> Sequence[Prefix]:
        return sorted(self._wanted)

    def due(self, now_s: float) -> Sequence[Prefix]:
        """Return the wanted prefixes older than `fresh_s`, oldest first, and evict unused ones."""
        for prefix in [p for p, until_s in self._wanted.items() if until_s < now_s]:
            del self._wanted[prefix]
        for prefix in self._known.keys() - self._wanted.keys():
            del self._known[prefix]
        asked = {prefix: self.asked_s(prefix) for prefix in self._wanted}
        late = [prefix for prefix, at_s in asked.items() if now_s - at_s >= self._fresh_s]
        return sorted(late, key=lambda prefix: (asked[prefix], prefix))

    def learn(
        self,
        prefix: Prefix,
        statements: Iterable[HostStatement],
        *,
        asked_s: float,
        whole: bool = True,
    ) -> None:
        """Replace the cached records of a prefix with a lookup result.

        Args:
          whole: False for the first non-empty response, which is used only while nothing is cached.
        """
        before = self._known.get(prefix)
        if before is not None and (before.asked_s > asked_s or not whole):
            return  # a later lookup has already returned
        kept = {statement.peer: statement for statement in statements}
        children: dict[int, list[tuple[Stated, HostStatement]]] = {}
        for statement in kept.values():
            for line in statement.stated:
                if plausible(line.epoch):
                    children.setdefault(line.coordinate, []).append((line, statement))
        self._known[prefix] = _Known(asked_s, whole, kept, children)

    def doubt(self, peer: PeerID) -> None:
        """Ignore the current records of an unresponsive host."""
        issued = [
            known.statements[peer].issued_s
            for known in self._known.values()
            if peer in known.statements
        ]
        newest_s = max(issued, default=self._doubted.get(peer, 0.0))
        self._doubted[peer] = newest_s

    def forget_doubts_after(self, issued_s: float) -> None:
        """Call with the latest time that a record can have, in case our clock was set back."""
        self._doubted = {peer: at_s for peer, at_s in self._doubted.items() if at_s <= issued_s}

    def distrust(self, peer: PeerID, until_s: float) -> None:
        """Ignore a host that returned wrong outputs, until the given time."""
        self._distrusted_until_s[peer] = until_s

    def own(
        self,
        me: PeerID,
        experts: Mapping[ExpertUID, int],
        replicas: Mapping[ExpertUID, tuple[PeerID, ...]] | None = None,
    ) -> None:
        """Set this node's experts, with generations and replicas. Takes effect without the DHT."""
        self._me = me
        self._own = dict(experts)
        self._own_replicas = dict(replicas or {})

    # --- reading ---

    def asked_s(self, prefix: Prefix) -> float:
        """Return the start time of the lookup that produced a prefix's cached records."""
        known = self._known.get(prefix)
        return known.asked_s if known is not None else -math.inf

    def children(self, prefix: Prefix, now_s: float) -> Sequence[int] | None:
        """Return the next coordinates that have live experts, in order; None if a lookup is needed."""
        known = self._known.get(prefix)
        own = {
            uid.place[len(prefix.place)]
            for uid in self._own
            if uid.layer == prefix.layer and uid.place[: len(prefix.place)] == prefix.place
        }
        if known is None:
            return sorted(own) or None
        alive = own | {
            coordinate
            for coordinate, lines in known.children.items()
            if any(self._answers(line, statement, now_s) for line, statement in lines)
        }
        if not alive and now_s - known.asked_s >= self._negative_s:
            return None
        return sorted(alive)

    def host_records(self, uid: ExpertUID, now_s: float) -> Sequence[HostRecord]:
        """Return all claims to this expert, including older generations, the rightful one first."""
        known = self._known.get(Prefix(uid.layer, uid.place[:-1]))
        lines = known.children.get(uid.place[-1], []) if known is not None else []
        host_records = {
            HostRecord(line.epoch, statement.peer)
            for line, statement in lines
            if self._counts(statement, now_s)
        }
        if self._me is not None and uid in self._own:
            host_records.add(HostRecord(self._own[uid], self._me))
        return sorted(host_records)

    def hosts(self, uid: ExpertUID, now_s: float) -> Sequence[HostRecord]:
        """Return the hosts of this expert's highest generation, the rightful one first."""
        host_records = self.host_records(uid, now_s)
        return [
            host_record
            for host_record in host_records
            if host_record.epoch == host_records[0].epoch
        ]

    def answering(self, uid: ExpertUID, now_s: float) -> Sequence[HostRecord]:
        """Return the peers to call for this expert: its hosts, then its replicas."""
        hosts = self.hosts(uid, now_s)
        return [
            *hosts,
            *(
                host_record
                for host_record in self._replicas(uid, now_s)
                if host_record not in hosts
            ),
        ]

    def _replicas(self, uid: ExpertUID, now_s: float) -> Sequence[HostRecord]:
        """Return the replicas that an expert's host listed, even if that host is now unresponsive."""
        if uid in self._own:
            lines = [(self._own[uid], peer) for peer in self._own_replicas.get(uid, ())]
        else:
            known = self._known.get(Prefix(uid.layer, uid.place[:-1]))
            stated = known.children.get(uid.place[-1], []) if known is not None else []
            lines = [
                (line.epoch, peer)
                for line, statement in stated
                if self._is_heard(statement, now_s)
                for peer in line.replicas
            ]
        if not lines:
            return []
        # A responsive host outranks an unresponsive one, whatever generation the latter claims.
        host_records = self.host_records(uid, now_s)
        rightful = (
            host_records[0].epoch if host_records else max(generation for generation, _ in lines)
        )
        return [
            HostRecord(generation, peer) for generation, peer in lines if generation == rightful
        ]

    def overtaken(self, uid: ExpertUID, generation: int, now_s: float) -> bool:
        """Tell whether a host of this generation is known to have been replaced."""
        host_records = self.host_records(uid, now_s)
        return bool(host_records) and host_records[0].epoch > generation

    def alive(self, grid: Grid, now_s: float) -> Sequence[ExpertUID]:
        """Return the experts of a layer that are known to be alive, in order."""
        return [ExpertUID(grid.layer, place) for place in sorted(self.alive_places(grid, now_s))]

    def alive_places(self, grid: Grid, now_s: float) -> set[Place]:
        """Like `alive`, at a fraction of the cost."""
        found = {uid.place for uid in self._own if uid.layer == grid.layer}
        for prefix, known in self._known.items():
            if prefix.layer != grid.layer or len(prefix.place) != len(grid.sizes) - 1:
                continue
            for coordinate, lines in known.children.items():
                if any(self._answers(line, statement, now_s) for line, statement in lines):
                    found.add((*prefix.place, coordinate))
        return set(filter(grid.has_place, found))

    def complete(self, grids: Iterable[Grid]) -> bool:
        """Return whether every prefix of these grids has had a complete lookup."""
        known = (self._known.get(prefix) for grid in grids for prefix in grid.prefixes())
        return all(of is not None and of.whole for of in known)

    def _answers(self, line: Stated, statement: HostStatement, now_s: float) -> bool:
        """Tell whether the host, or a replica that it named, answers."""
        named = bool(line.replicas) and self._is_heard(statement, now_s)
        return named or self._counts(statement, now_s)

    def _counts(self, statement: HostStatement, now_s: float) -> bool:
        fresh = statement.issued_s > self._doubted.get(statement.peer, -1.0)
        return fresh and self._is_heard(statement, now_s)

    def _is_heard(self, statement: HostStatement, now_s: float) -> bool:
        """Ignore our own records: they may predate a restart, and we know what we host."""
        if statement.until_s <= now_s or statement.peer == self._me:
            return False
        return now_s >= self._distrusted_until_s.get(statement.peer, -math.inf)
