"""Beam search for the highest-scoring live experts (arXiv:2002.04013, section 3.2).

An expert's score is the sum of its coordinates' scores. At each coordinate the search keeps the
`beam` best prefixes that have live experts. Unknown prefixes are looked up, best first. The search
continues once all its lookups have returned or its deadline passes, so a slow peer cannot block it.

This is hivemind's search with two fixes: an empty inner prefix of a grid with three or more
dimensions is cached as empty, and an empty first beam returns no experts instead of failing.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from murmura.protocols.moe.uid import ExpertUID, Grid, Place, Prefix
from murmura.protocols.moe.view import PrefixView

IN_FLIGHT_MAX: Final = 32
"""Prefixes of one search that are looked up at once."""


@dataclass(frozen=True, slots=True)
class LookUp:
    """The search is blocked on lookups, which it has requested now or earlier."""

    prefixes: tuple[Prefix, ...]
    """Only the newly requested prefixes."""


@dataclass(frozen=True, slots=True)
class Found:
    """Experts that are alive, the best first. May be empty."""

    uids: tuple[ExpertUID, ...]
    looked_up: int
    """Prefixes that were not known before."""


Step: TypeAlias = LookUp | Found


class BeamSearch:
    """One search. Call `proceed` at the start, after each lookup result, and at `until_s`.

    Args:
      scores: per dimension and coordinate. For a batch of rows, the maximum over the rows.
      beam: experts wanted, and prefixes kept at each coordinate.
      until_s: the deadline, after which missing lookups are ignored.
    """

    def __init__(
        self, grid: Grid, scores: Sequence[Sequence[float]], *, beam: int, until_s: float
    ) -> None:
        if [len(row) for row in scores] != list(grid.sizes):
            raise ValueError(
                f"score sizes {[len(row) for row in scores]} do not match the grid {grid.sizes}"
            )
        self._grid = grid
        self._scores = scores
        self._beam = beam
        self.until_s = until_s
        self._asked: set[Prefix] = set()

    def proceed(self, view: PrefixView, now_s: float) -> Step:
        """Descend the grid as far as the cached view allows."""
        layer = self._grid.layer
        scores = self._scores
        places: list[tuple[float, Place]] = [(0.0, ())]
        if len(scores) > 1:
            first = [(score, (u,)) for u, score in enumerate(scores[0])]
            places = heapq.nlargest(len(first), first)
        for depth in range(min(1, len(scores) - 1), len(scores)):
            below: list[tuple[float, Place]] = []
            unknown: list[Prefix] = []
            alive = 0
            for score, place in places:
                if alive + len(unknown) >= self._beam:
                    break
                prefix = Prefix(layer, place)
                view.use(prefix, now_s)
                children = view.children(prefix, now_s)
                if children is None:
                    if now_s < self.until_s:
                        unknown.append(prefix)
                    continue
                inside = [u for u in children if u < len(scores[depth])]  # others are forged
                alive += bool(inside)
                below += [(score + scores[depth][u], (*place, u)) for u in inside]
            if unknown:
                return self._ask(unknown)
            places = heapq.nlargest(self._beam, below)
        uids = tuple(ExpertUID(layer, place) for _, place in places if place)
        return Found(uids, len(self._asked))

    def _ask(self, unknown: Sequence[Prefix]) -> LookUp:
        new = tuple(prefix for prefix in unknown if prefix not in self._asked)[:IN_FLIGHT_MAX]
        self._asked.update(new)
        return LookUp(new)
