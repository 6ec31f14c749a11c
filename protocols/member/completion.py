"""When a node may leave a finished run. No clock and no I/O.

Members pass two barriers. A node collects its result once no connected member is working, because
their work may be part of it. It leaves once none is collecting, because they may need its model, its
stage or its experts. A member without such work, such as a spare, only collects. Each barrier has a
time limit, so a false report can only delay a node that long. Downloads renew the second one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.schema import Size
from murmura.protocols.wire.untrusted import decoder_of

SERVICE: Final = "completion"
REQUEST: Final = {"final": True}
"""Without it, releases 0.11 and 0.12 omit `CompletionReport.final`."""
_SERVING_BYTES_S: Final = 4096.0
"""A node that uploads more than this is serving a download. Polls take far less."""
_RENEWALS_MAX: Final = 36


@dataclass(frozen=True, slots=True, kw_only=True)
class CompletionReport:
    """A node's reply to `REQUEST`."""

    phase: RunID | None = None
    """None until the node knows its run."""
    finished: bool = False
    """Its own training is over."""
    working: bool = False
    """It has work that may change the result, or is exchanging the final model."""
    collecting: bool = False
    """It needs the members until it has its result."""
    final: Annotated[str, Size(0, 64)] = ""
    """The hash of its final model, if it knows one."""


report_untrusted = decoder_of(CompletionReport)


class Barriers:
    """One node's way through both barriers.

    Args:
      wait_s: the time limit of each.
      trains: False for a node that learns of the end only from members, such as a helper.
    """

    def __init__(self, wait_s: float, *, trains: bool) -> None:
        self._wait_s = wait_s
        self._trains = trains
        self._finished_s: float | None = None
        self._collected_s: float | None = None
        self._sent_bytes = 0
        self._renewals = 0
        self.awaited: frozenset[PeerID] = frozenset()
        """The members that have not reached the current barrier."""

    def may_collect(
        self, now_s: float, own: CompletionReport, members: Mapping[PeerID, CompletionReport]
    ) -> bool:
        if self._finished_s is None and self._is_over(own, members):
            self._finished_s = now_s
        if self._finished_s is None:
            return False
        self.awaited = _working(own, members)
        return not (self.awaited or own.working) or now_s >= self._finished_s + self._wait_s

    def may_leave(
        self,
        now_s: float,
        own: CompletionReport,
        members: Mapping[PeerID, CompletionReport],
        sent_bytes: int = 0,
    ) -> bool:
        """Call it once the result is collected. Working members get no second time limit.

        Args:
          sent_bytes: all that this node has uploaded.
        """
        assert self._finished_s is not None
        if self._collected_s is None:
            self._collected_s = now_s
            self._sent_bytes = sent_bytes
        is_serving = sent_bytes - self._sent_bytes > _SERVING_BYTES_S * self._wait_s > 0
        is_due = now_s >= self._collected_s + self._wait_s
        if is_due and is_serving and self._renewals < _RENEWALS_MAX:
            self._renewals += 1
            self._collected_s = now_s
            self._sent_bytes = sent_bytes
        working = _working(own, members)
        collecting = {peer for peer, report in members.items() if report.collecting} - working
        self.awaited = working | collecting
        since_s = self._collected_s if collecting or self._renewals else self._finished_s
        return not self.awaited or now_s >= since_s + self._wait_s

    def _is_over(self, own: CompletionReport, members: Mapping[PeerID, CompletionReport]) -> bool:
        if own.finished or self._trains:
            return own.finished
        # The slowest trainer may still need this node's experts, or its relay.
        return any(report.finished for report in members.values()) and not _working(own, members)


def _working(
    own: CompletionReport, members: Mapping[PeerID, CompletionReport]
) -> frozenset[PeerID]:
    return frozenset(
        peer for peer, report in members.items() if report.working or _differs(own, report)
    )


def _differs(own: CompletionReport, other: CompletionReport) -> bool:
    """If so, one of the two is about to apply an amendment, or to adopt the other's model."""
    return other.finished and (other.phase != own.phase or models_differ(own.final, other.final))


def models_differ(one: str, other: str) -> bool:
    """Compare the hashes of two final models. An empty one is unknown, and differs from none."""
    return bool(one and other) and one != other
