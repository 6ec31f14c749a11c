"""What one node's own checks have shown about each host.

| verdict | consequence |
|---|---|
| right | The host was sound until that response. A part of a strike is forgiven. |
| unclear | An audit, at most once per round of backups |
| wrong | A strike and an audit. The third strike leads to an accusation. |
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, Literal, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.membership import DISTRUST_S

STRIKES: Final = 3
"""This many wrong responses are not an accident."""
_FORGIVEN: Final = 0.1
"""Fraction of a strike that each correct response removes."""
_ROUNDS: Final = 3
"""Of backups. A check that is older says nothing about the present."""
CHECK_PAUSE_S: Final = 5.0
"""Between spot checks of one host, however frequent its backups are."""

Cause: TypeAlias = Literal["wrong", "unclear", "oversized", "accused"]
"""Why a host is audited."""


class Verdict(IntEnum):
    """The largest one stands for several responses."""

    RIGHT = 1
    UNCLEAR = 2
    """It differs from the known states, but training in between could explain that."""
    WRONG = 3


@dataclass(slots=True)
class _Host:
    strikes: float = 0.0
    struck_s: float = -math.inf
    doubted_s: float = -math.inf
    """The time of the last unclear check."""
    audited_s: dict[Cause, float] = field(default_factory=dict)
    right_s: list[float] = field(default_factory=lambda: [-math.inf, -math.inf])
    """The times of the last correct output and gradient."""


class Standing:
    """`round_s` is the interval between an expert's backups."""

    def __init__(self, round_s: float) -> None:
        self._round_s = max(round_s, CHECK_PAUSE_S)
        self._hosts = defaultdict[PeerID, _Host](_Host)

    def record(self, host: PeerID, verdict: Verdict, now_s: float) -> bool:
        """Record a check, and return whether to accuse the host."""
        known = self._hosts[host]
        if verdict is Verdict.RIGHT:
            known.strikes = max(0.0, known.strikes - _FORGIVEN)
        elif verdict is Verdict.UNCLEAR:
            known.doubted_s = now_s
        else:
            known.strikes += 1
            known.struck_s = now_s
        if known.strikes <= STRIKES - 1:
            return False
        known.strikes = 0.0
        return True

    def was_right(self, host: PeerID, at_s: float, *, is_backward: bool) -> None:
        """Record a correct response. After a wrong one, it does not show that the host is sound."""
        known = self._hosts[host]
        if not known.strikes:
            known.right_s[is_backward] = max(at_s, known.right_s[is_backward])

    def has_strikes(self, host: PeerID) -> bool:
        return self._hosts[host].strikes > 0

    def start_audit(self, host: PeerID, cause: Cause, now_s: float) -> bool:
        """Return whether an audit may start, which costs as much traffic as two backups or more."""
        known = self._hosts[host]
        pause_s = 0.0 if cause == "wrong" else self._round_s
        if now_s < known.audited_s.get(cause, -math.inf) + pause_s:
            return False
        known.audited_s[cause] = now_s
        return True

    def sound_until_s(self, host: PeerID) -> float:
        """Return the last time after which the host passed checks in both directions."""
        return min(self._hosts[host].right_s)

    def trusts_backup(
        self, host: PeerID, *, stored_s: float, now_s: float, is_accused: bool
    ) -> bool:
        """Tell whether a backup that is a round old may replace an older one as the fallback.

        A node without recent checks of both directions relies on those of the others.
        """
        sound_s = self.sound_until_s(host)
        checked_s = max(sound_s, self._hosts[host].doubted_s)
        is_unchecked = checked_s < now_s - _ROUNDS * self._round_s
        return stored_s <= sound_s or (is_unchecked and not (is_accused or self.has_strikes(host)))

    def expire(self, members: Collection[PeerID], now_s: float) -> None:
        """Forget old strikes, and the hosts that have left without any."""
        for host, known in list(self._hosts.items()):
            if now_s >= known.struck_s + max(DISTRUST_S, _ROUNDS * self._round_s):
                known.strikes = 0.0
                if host not in members:
                    del self._hosts[host]
