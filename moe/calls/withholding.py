"""Detects hosts that announce an expert but never respond, so that a false claim cannot block it."""

from __future__ import annotations

import logging
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Final

import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.uid import ExpertUID

log = logging.getLogger(__name__)

_WITHHELD_S: Final = 120.0
"""A host is considered to withhold an expert once all calls to it have failed for this long."""
_CALLS_MIN: Final = 5
_SILENCES_MAX: Final = 4096


@dataclass(slots=True)
class _Silence:
    """A streak of consecutive failed calls."""

    since_s: float
    last_s: float
    calls: int = 0


class Withholding:
    """Watches the hosts of the `kept` experts. One that `withholds` is not accused: it may be slow."""

    def __init__(
        self, kept: Callable[[], Container[ExpertUID]], withholds: Callable[[PeerID], None]
    ) -> None:
        self._kept = kept
        self._withholds = withholds
        self._silences: dict[tuple[ExpertUID, PeerID], _Silence] = {}

    def responded(self, uid: ExpertUID, host: PeerID) -> None:
        """Record that a host serves an expert."""
        self._silences.pop((uid, host), None)

    def absent(self, uid: ExpertUID, host: PeerID) -> None:
        """Record a failed call. A host that is merely down is replaced long before this has any effect."""
        if uid not in self._kept():
            return  # we could not take it over
        now_s = trio.current_time()
        silence = self._silences.pop((uid, host), None)
        if silence is None or now_s - silence.last_s > 2 * _WITHHELD_S:
            silence = _Silence(now_s, now_s)
        silence.last_s = now_s
        silence.calls += 1
        if silence.calls >= _CALLS_MIN and now_s - silence.since_s >= _WITHHELD_S:
            log.warning(
                "adopting the experts of an unresponsive host: expert=%s peer=%s", uid, host
            )
            self._withholds(host)
            return
        self._silences[uid, host] = silence
        if len(self._silences) > _SILENCES_MAX:
            del self._silences[next(iter(self._silences))]
