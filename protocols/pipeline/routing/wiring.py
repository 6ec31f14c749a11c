"""Stochastic wiring: chooses the replica of a stage that gets the next request.

It is the replica expected to answer first, given this trainer's requests that it already has. A straggler thus gets no
work that a busy but fast replica would finish sooner, and does not delay the end of a step. Ties go to the smallest load:
the total expected seconds of a replica's requests, charged at dispatch. SWARM (arXiv:2301.11913, section 3.2) uses the
load alone.

A replica that times out is overloaded or gone. Retrying at the same rate would keep it busy with abandoned requests, so,
as in TCP, its concurrency is halved and its timeout doubled.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field
from statistics import median
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.routing.route import Backoff
from murmura.protocols.pipeline.view import View
from murmura.protocols.wire.links import RELAYED_FACTOR, IsRelayed, nobody_is_relayed

EMA_ALPHA: Final = 0.1
"""As in the SWARM authors' code. It averages over about the last ten requests."""
_ALIKE: Final = 1.25
"""Expected latencies within this factor of the best are a tie. Load then decides, so that trainers spread out."""
_RECENT: Final = 16
WINDOW_MAX: Final = 64.0
"""The limit on one trainer's requests at one replica. It exceeds the default number in flight."""
_CONNECTIONS: Final = 256
_NEIGHBOURS_MIN: Final = 8
_DOUBLINGS_MAX: Final = 16


def neighbours(stages: int) -> int:
    """The number of a stage's replicas that a trainer uses. It cannot stay connected to thousands."""
    return max(_NEIGHBOURS_MIN, _CONNECTIONS // stages)


@dataclass(slots=True)
class _Replica:
    load_s: float
    seconds_per_size: float | None = None
    """Bias-corrected exponential mean; None before the first answer."""
    weighted_s: float = 0.0
    samples: int = 0
    updated_s: float = -math.inf
    barred: Backoff = field(default_factory=Backoff)
    outstanding: int = 0
    window: float = WINDOW_MAX
    timeouts: int = 0
    """Consecutive timeouts."""
    recent_s: list[float] = field(default_factory=list)

    def took(self, seconds: float, size: float) -> None:
        """Update the mean with one reply's latency."""
        self.weighted_s += EMA_ALPHA * (seconds / size - self.weighted_s)
        self.samples += 1
        self.seconds_per_size = self.weighted_s / (1 - (1 - EMA_ALPHA) ** self.samples)


class Wiring:
    """One trainer's view of the replicas of one stage.

    Args:
      rng: Breaks ties, so that trainers do not all start with the same replica.
      most: The maximum number of replicas to use.
      floor_s, ceiling_s: The bounds of a request's timeout.
    """

    def __init__(self, rng: random.Random, *, most: int, floor_s: float, ceiling_s: float) -> None:
        self._rng = rng
        self._most = most
        self._floor_s = floor_s
        self._ceiling_s = ceiling_s
        self._replicas: dict[PeerID, _Replica] = {}
        self._quickest_s: float | None = None
        self.is_relayed: IsRelayed = nobody_is_relayed

    def update(self, view: View, stage: int) -> None:
        """Update the replicas from a view. If there are many, use a random sample.

        A new replica starts at the largest load, so that it is tried but not flooded.
        """
        load_s = max((replica.load_s for replica in self._replicas.values()), default=0.0)
        for peer in list(self._replicas):
            member = view.find(peer)
            if member is None or member.stage != stage:
                del self._replicas[peer]
                self._quickest_s = None
        everybody = view.replicas(stage)
        missing = min(len(everybody), self._most) - len(self._replicas)
        if missing <= 0:
            return
        if self._replicas:
            everybody = [member for member in everybody if member.peer not in self._replicas]
        if missing < len(everybody):
            everybody = self._rng.sample(everybody, missing)
        for member in everybody:
            self._replicas[member.peer] = _Replica(load_s)

    def choose(
        self, now_s: float, size: float, *, later: float = 0.0, charged: PeerID | None = None
    ) -> PeerID | None:
        """Choose and charge a replica for a request of `size` samples. A backward pass counts 2.5 times.

        Args:
          later: The size of a request that will follow at the same replica, and is charged now.
          charged: The replica already charged for this request, which gets it if it has capacity.
        """
        known = self._replicas.get(charged) if charged is not None else None
        if known is not None and known.barred.at_s <= now_s and known.outstanding < known.window:
            known.outstanding += 1
            return charged
        finish_s = {
            peer: (replica.outstanding + 1) * self._speed(peer, replica)
            for peer, replica in self._replicas.items()
            if replica.barred.at_s <= now_s and replica.outstanding < replica.window
        }
        if not finish_s:
            return None
        soon_s = _ALIKE * min(finish_s.values())
        least_s = math.inf
        able: list[PeerID] = []
        for peer, seconds in finish_s.items():
            load_s = self._replicas[peer].load_s
            if seconds > soon_s or load_s > least_s:
                continue
            if load_s < least_s:
                least_s = load_s
                able = []
            able.append(peer)
        chosen = able[int(self._rng.random() * len(able))]
        replica = self._replicas[chosen]
        replica.load_s += (size + later) * self._speed(chosen, replica)
        replica.outstanding += 1
        return chosen

    def ended(self, peer: PeerID) -> None:
        """Record the end of a request to this replica, whatever its outcome."""
        replica = self._replicas.get(peer)
        if replica is not None:
            replica.outstanding = max(0, replica.outstanding - 1)

    def timed_out(self, peer: PeerID) -> None:
        """Record a timeout. Call this before `ended`."""
        replica = self._replicas.get(peer)
        if replica is not None:
            replica.timeouts = min(replica.timeouts + 1, _DOUBLINGS_MAX)
            replica.window = max(1.0, replica.outstanding / 2)

    def succeeded(self, now_s: float, peer: PeerID, size: float, started_s: float) -> None:
        """Record a reply's latency. Overlapping requests share the elapsed time instead of counting it twice."""
        replica = self._replicas.get(peer)
        if replica is None:
            return
        interval_s = max(0.0, now_s - max(started_s, replica.updated_s))
        replica.took(interval_s, size)
        self._quickest_s = None
        replica.updated_s = now_s
        replica.barred.reset()
        replica.timeouts = 0
        replica.window = min(WINDOW_MAX, replica.window + 1 / replica.window)
        replica.recent_s.append(now_s - started_s)
        del replica.recent_s[:-_RECENT]

    def bar(self, now_s: float, peer: PeerID, pause_s: float) -> None:
        """Back off exponentially from a replica that was busy or failed."""
        replica = self._replicas.get(peer)
        if replica is not None:
            replica.barred.wait(now_s, first_s=pause_s, longest_s=self._floor_s / 2)

    def next_able_s(self) -> float | None:
        """When the first barred replica may be asked again."""
        return min((replica.barred.at_s for replica in self._replicas.values()), default=None)

    def deadline_s(self, peer: PeerID) -> float:
        """Return a peer's timeout: twice its median latency plus ten median absolute deviations, within the run's bounds.

        It doubles with each consecutive timeout, so that a peer that has slowed down can still be measured.
        """
        replica = self._replicas.get(peer)
        if replica is None or len(replica.recent_s) < 3:
            return self._ceiling_s
        middle = median(replica.recent_s)
        deviation = median(abs(seconds - middle) for seconds in replica.recent_s)
        patience_s = max(self._floor_s, 2 * middle + 10 * deviation)
        return min(self._ceiling_s, patience_s * 2.0**replica.timeouts)

    def is_last_resort(self, deadline_s: float) -> bool:
        """Return whether a timeout would gain nothing: there is no other replica, or no longer deadline."""
        return len(self._replicas) == 1 or deadline_s >= self._ceiling_s

    def _speed(self, peer: PeerID, replica: _Replica) -> float:
        """Return the expected seconds for a request of size 1.

        An unmeasured replica is assumed to match the best one, so that it is tried, or to be slower if it is relayed.
        """
        if replica.seconds_per_size is not None:
            return replica.seconds_per_size
        return self._quickest() * (RELAYED_FACTOR if self.is_relayed(peer) else 1.0)

    def _quickest(self) -> float:
        if self._quickest_s is None:
            known = [s for r in self._replicas.values() if (s := r.seconds_per_size) is not None]
            self._quickest_s = min(known, default=1.0)
        return self._quickest_s
