"""Deadlines, hedged requests and backoff for expert calls.

Rules:
- A deadline follows the mean and mean deviation of the peer's latency, like TCP's retransmission timer
  (RFC 6298), for calls of the same kind and similar size. An unmeasured peer gets that of the others.
- A failed peer is avoided for a time that doubles with each consecutive failure. A response resets it.
- An invalid response (non-finite, wrong shape, huge) is no accident and counts as WRONG_WEIGHT failures.
"""

from __future__ import annotations

import math
import random
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.view import HostRecord
from murmura.protocols.wire.links import RELAYED_FACTOR, IsRelayed, nobody_is_relayed

Absent: TypeAlias = Literal["gone", "busy", "wrong", "elsewhere"]
"""Why a call failed: no response; the host is busy; an invalid response; or the expert is absent or
being handed over, which is not the host's fault.
"""
ELSEWHERE: Final = ("draining", "overtaken", "not-here", "diverged")
"""Refusal codes that concern the expert, not its host."""

ALPHA: Final = 1 / 8
BETA: Final = 1 / 4
DEVIATIONS: Final = 6.0
"""RFC 6298 uses 4, but a timeout there costs a retransmission, while here a token loses its expert."""
AVOIDED_FIRST_S: Final = 0.5
AVOIDED_MAX_S: Final = 60.0
WRONG_WEIGHT: Final = 4
NORM_FACTOR: Final = 100.0
"""An output is rejected if its RMS is this many times the other outputs' median and the input's."""
RECENT_MAX: Final = 512
"""Latencies kept for percentiles."""


@dataclass(slots=True)
class _Latency:
    """Response time in seconds, for one peer and one kind of call."""

    mean_s: float
    deviation_s: float

    def add(self, took_s: float) -> None:
        self.deviation_s += BETA * (abs(took_s - self.mean_s) - self.deviation_s)
        self.mean_s += ALPHA * (took_s - self.mean_s)


@dataclass(slots=True)
class _PeerStatus:
    failures: int = 0
    """Consecutive failures, weighted."""
    avoided_until_s: float = -math.inf
    answered: int = 0
    failed: int = 0
    wrong: int = 0


@dataclass(frozen=True, slots=True)
class Consequence:
    """Follow-up actions after a failed call."""

    suspect: bool
    """The host may be down: have it probed."""
    refresh: bool
    """The cached DHT record may be stale: look it up again."""


@dataclass(frozen=True, slots=True)
class StatusView:
    """One peer's statistics, for status output."""

    answered: int
    failed: int
    wrong: int
    avoided: bool
    mean_s: float | None


def kind_of(call: str, byte_count: int) -> str:
    """Return a call's latency bucket. Each covers up to four times the size of the previous one.

    Args:
      byte_count: the size of the tensors sent.
    """
    return f"{call}/{byte_count.bit_length() // 2}"


class Dispatch:
    """One caller's latency and failure statistics for the hosts it calls.

    Args:
      floor_s, ceiling_s: lower and upper bound of every deadline.
    """

    def __init__(self, *, floor_s: float, ceiling_s: float) -> None:
        self._floor_s = floor_s
        self._ceiling_s = ceiling_s
        self._latencies: dict[tuple[PeerID, str], _Latency] = {}
        self._statuses: dict[PeerID, _PeerStatus] = {}
        self._recent: list[float] = []
        self.is_relayed: IsRelayed = nobody_is_relayed
        """A relayed host is assumed to be slower until it is measured."""

    def deadline_s(self, peer: PeerID, kind: str) -> float:
        """Return how long to wait for this peer's response."""
        known = self._latencies.get((peer, kind))
        if known is None:
            others = [item for (_, of), item in self._latencies.items() if of == kind]
            if not others:
                return self._ceiling_s
            return self._bounded(2 * max(x.mean_s + DEVIATIONS * x.deviation_s for x in others))
        return self._bounded(known.mean_s + DEVIATIONS * known.deviation_s)

    def hedge_after_s(self, hosts: Sequence[HostRecord], kind: str) -> float | None:
        """Return when to send a hedged request to a second host; None without one, or without data.

        Few responses are still outstanding by then, so few requests are duplicated.
        """
        known = self._latencies.get((hosts[0].peer, kind)) if hosts else None
        if len(hosts) < 2 or known is None:
            return None
        return known.mean_s + 2 * known.deviation_s

    def spread(
        self,
        hosts: Sequence[HostRecord],
        kind: str,
        rng: random.Random,
        *,
        me: PeerID | None = None,
    ) -> Sequence[HostRecord]:
        """Shuffle an expert's hosts for one call, favouring faster ones. `me` is always first.

        Unlike sorting, sampling retries a host that was slow once, and spreads callers over hosts.
        """
        if len(hosts) < 2:
            return hosts
        known = {host: self._latencies.get((host.peer, kind)) for host in hosts}
        fastest_s = min((of.mean_s for of in known.values() if of is not None), default=1.0)

        def drawn(host: HostRecord) -> float:
            latency = known[host]
            guess_s = fastest_s * (RELAYED_FACTOR if self.is_relayed(host.peer) else 1.0)
            return rng.expovariate(1.0) * (latency.mean_s if latency is not None else guess_s)

        return sorted(hosts, key=lambda host: -1.0 if host.peer == me else drawn(host))

    def answered(self, peer: PeerID, kind: str, took_s: float) -> None:
        """Record a valid response."""
        latency = self._latencies.get((peer, kind))
        if latency is None:
            self._latencies[peer, kind] = _Latency(took_s, took_s / 2)
        else:
            latency.add(took_s)
        self._recent.append(took_s)
        del self._recent[:-RECENT_MAX]
        status = self._of(peer)
        status.answered += 1
        status.failures = 0
        status.avoided_until_s = -math.inf

    def absent(self, peer: PeerID, why: Absent, now_s: float) -> Consequence:
        """Record a call to this host that gave no usable result."""
        if why != "elsewhere":
            self.failed(peer, now_s, wrong=why == "wrong")
        return Consequence(suspect=why == "gone", refresh=why != "busy")

    def failed(self, peer: PeerID, now_s: float, *, wrong: bool = False) -> None:
        """Record that a peer was late, unreachable or busy, or with `wrong`, sent invalid data."""
        status = self._of(peer)
        status.failed += 1
        status.wrong += wrong
        if now_s < status.avoided_until_s and not wrong:
            return  # concurrent calls fail together, and count once
        status.failures += WRONG_WEIGHT if wrong else 1
        pause_s = AVOIDED_FIRST_S * 2.0 ** min(status.failures - 1, 16)
        status.avoided_until_s = now_s + min(AVOIDED_MAX_S, pause_s)

    def usable(self, host_records: Sequence[HostRecord], now_s: float) -> Sequence[HostRecord]:
        """Filter out the peers that are in backoff."""
        return [
            host_record for host_record in host_records if not self.avoided(host_record.peer, now_s)
        ]

    def avoided(self, peer: PeerID, now_s: float) -> bool:
        known = self._statuses.get(peer)
        return known is not None and now_s < known.avoided_until_s

    def percentiles_s(self) -> tuple[float, float] | None:
        """Return p50 and p95 of recent latencies."""
        if len(self._recent) < 2:
            return None
        cuts = statistics.quantiles(self._recent, n=20, method="inclusive")
        return cuts[9], cuts[18]

    def statuses(self, now_s: float) -> Mapping[PeerID, StatusView]:
        return {
            peer: StatusView(
                of.answered, of.failed, of.wrong, now_s < of.avoided_until_s, self._mean_s(peer)
            )
            for peer, of in self._statuses.items()
        }

    def _mean_s(self, peer: PeerID) -> float | None:
        means = [item.mean_s for (of, _), item in self._latencies.items() if of == peer]
        return max(means, default=None)

    def _of(self, peer: PeerID) -> _PeerStatus:
        return self._statuses.setdefault(peer, _PeerStatus())

    def _bounded(self, wanted_s: float) -> float:
        return min(max(wanted_s, self._floor_s), self._ceiling_s)


def absurd(sizes: Sequence[float], input_size: float) -> Sequence[int]:
    """Return which outputs are far larger than the others and than the input.

    Args:
      sizes: root mean square of each expert's output for one layer's rows.
      input_size: root mean square of the input rows.
    """
    found = []
    for i, size in enumerate(sizes):
        others = [other for other in [*sizes[:i], *sizes[i + 1 :]] if math.isfinite(other)]
        usual = max(statistics.median_low(others) if others else 0.0, input_size)
        if not size <= NORM_FACTOR * usual:  # true of NaN as well
            found.append(i)
    return found
