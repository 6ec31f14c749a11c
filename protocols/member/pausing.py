"""Decides when a node pauses, on its owner's request or schedule. A pure core.

Rules:
  - A manual pause takes priority, and expires if it has an end time. Then come the traffic allowance,
    the hours, the battery, a rival program and the load.
  - A rival is a program to which the owner gives way, such as a game on the GPU. The node pauses
    within seconds, and resumes two minutes after it has ended.
  - A machine is busy once other programs have used more cores than allowed for a minute, and free after
    two minutes below that, so a burst neither starts nor ends a pause.
  - Hours are in local time and may span midnight. If any are set, the node trains only during them.
  - The owner may waive the hours until they next begin. A manual pause or new hours end the waiver.

Invariant: the node may train only while no reason to pause applies. `observe` derives its answer
from all reasons each time, and stores no paused flag that the end of one reason could clear. A
pause restarts the process, so each reason must survive that, or the node would resume at once. The
request, the waiver and the busy state are stored (`Kept`), the first reading of the battery or of a rival
counts without delay, and the hours and the allowance are inputs.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.schema import Range

BUSY_S: Final = 60.0
FREE_S: Final = 120.0
RIVAL_S: Final = 4.0
UNPLUGGED_S: Final = 60.0
"""Briefly unplugging the machine should not trigger a handover."""
MINUTES: Final = 24 * 60
_TIME: Final = r"([01]?\d|2[0-4])(?::([0-5]\d))?"
_HOURS: Final = re.compile(rf"{_TIME}\s*(?:[-\u2010-\u2015\u2212]|to)\s*{_TIME}")
"""Phones and word processors replace a hyphen with other dashes."""


@dataclass(frozen=True, slots=True)
class Hours:
    """A daily interval in minutes from midnight, excluding `end`. It spans midnight if `end` is earlier."""

    begin: Annotated[int, Range(0, MINUTES)]
    end: Annotated[int, Range(0, MINUTES)]

    def contains(self, minute: int) -> bool:
        if self.begin < self.end:
            return self.begin <= minute < self.end
        return minute >= self.begin or minute < self.end


def hours_from_text(text: str) -> Hours:
    """Parse `22:00-7:30` or `9-17`. Raises ValueError, which shows the expected format."""
    match = _HOURS.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"must be hours like 22:00-07:00, not {text[:40]!r}")
    first, first_minutes, last, last_minutes = (int(group or 0) for group in match.groups())
    begin, end = 60 * first + first_minutes, 60 * last + last_minutes
    if max(begin, end) > MINUTES or begin % MINUTES == end % MINUTES:
        raise ValueError(f"must start and end at different times of one day, not {text[:40]!r}")
    return Hours(begin % MINUTES, end)


@dataclass(frozen=True, slots=True, kw_only=True)
class Kept:
    """The pause state that survives a restart."""

    asked: bool = False
    """The owner requested the pause."""
    until_unix_s: Annotated[float, Range(0.0)] | None = None
    """When the owner's pause ends; None lasts until the owner resumes."""
    busy: bool = False
    """Other programs kept the machine busy."""
    waived_until_unix_s: Annotated[float, Range(0.0)] | None = None
    """Until then, the hours do not apply."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The inputs, sampled every few seconds."""

    now_s: float
    """Monotonic time."""
    now_unix_s: float
    minute: int
    """Minute of the local day, 0 to 1439."""
    others_cores: float | None = None
    """How many cores other programs keep busy; None: not known."""
    on_battery: bool = False
    rival: str = ""
    """Describes a rival program, if one is running."""
    is_allowance_used: bool = False
    rest: str = ""
    """Why the node has nothing to do, if so."""
    ignores_hours: bool = False
    """The node only hands a finished model over."""


class Pausing:
    """One node's pause state.

    Args:
      hours: when it may train; empty for any time.
      idle_load: cores that other programs may keep busy; None for no limit.
      kept: the state stored before a restart.
      battery: whether it may train without mains power.
    """

    def __init__(
        self,
        hours: Sequence[Hours] = (),
        idle_load: float | None = None,
        kept: Kept | None = None,
        *,
        battery: bool = True,
    ) -> None:
        kept = kept or Kept()
        self._hours = tuple(hours)
        self._idle_load = idle_load
        self._asked = kept.asked
        self._until_unix_s = kept.until_unix_s
        self._waived_until_unix_s = kept.waived_until_unix_s
        self._busy = kept.busy and idle_load is not None
        self._battery = battery
        self._unplugged_since_s: float | None = -math.inf
        """A node that starts on battery, for example after a pause, pauses immediately."""
        self._other_since_s: float | None = None
        """Since when the observed load has contradicted `_busy`."""
        self.rival = ""
        """The rival to which the node is yielding."""
        self._rival_changed_s: float | None = -math.inf
        """Since when the readings have contradicted `rival`. The first one counts immediately."""

    @property
    def kept(self) -> Kept:
        """The state to persist before a pause takes effect."""
        return Kept(
            asked=self._asked,
            until_unix_s=self._until_unix_s,
            busy=self._busy,
            waived_until_unix_s=self._waived_until_unix_s,
        )

    def configure(self, hours: Sequence[Hours], idle_load: float | None, *, battery: bool) -> None:
        """Replace the schedule."""
        if tuple(hours) != self._hours:
            self._waived_until_unix_s = None
        self._hours = tuple(hours)
        self._idle_load = idle_load
        self._busy = self._busy and idle_load is not None
        self._battery = battery

    def redefine_rivals(self) -> None:
        """Let the next reading count immediately."""
        self._rival_changed_s = -math.inf

    def waive_hours(self, until_unix_s: float) -> None:
        self._waived_until_unix_s = until_unix_s

    def ask(self, until_unix_s: float | None) -> None:
        """Start a manual pause."""
        self._asked = True
        self._until_unix_s = until_unix_s
        self._waived_until_unix_s = None

    def take_back(self) -> None:
        """End a manual pause."""
        self._asked = False
        self._until_unix_s = None

    def minutes_until_allowed(self, minute: int) -> int:
        """Return how long after this minute of the day the hours allow training."""
        waits = (0 if h.contains(minute) else (h.begin - minute) % MINUTES for h in self._hours)
        return min(waits, default=0)

    def observe(self, facts: Facts) -> str | None:
        """Record the current state. Return the reason for pausing, or None if the node may train."""
        self._look_at_load(facts)
        self._look_at_rival(facts)
        if self._asked and self._until_unix_s is not None:
            left_s = self._until_unix_s - facts.now_unix_s
            if left_s <= 0:
                self.take_back()
        if facts.now_unix_s >= (self._waived_until_unix_s or 0.0):
            self._waived_until_unix_s = None
        if self._asked:
            return "at your request"
        if facts.is_allowance_used:
            return "this month's traffic allowance is used up"
        if facts.rest:
            return facts.rest
        has_hours = self._waived_until_unix_s is None and not facts.ignores_hours
        if has_hours and self.minutes_until_allowed(facts.minute):
            return "outside of its hours"
        if self._is_unplugged(facts):
            return "the machine is on battery power"
        if self.rival and facts.rival:
            return self.rival
        if self._busy and self._other_since_s is None:
            return f"other programs keep more than {self._idle_load:g} cores busy"
        if self.rival or self._busy:
            return "other programs needed this machine a moment ago"
        return None

    @property
    def free_s(self) -> float | None:
        """When the pause for other programs ends, if they have ended or calmed down."""
        since = [self._rival_changed_s] * bool(self.rival) + [self._other_since_s] * self._busy
        known = [each for each in since if each is not None]
        return max(known) + FREE_S if known and known == since else None

    def _is_unplugged(self, facts: Facts) -> bool:
        """Return whether the machine has been on battery for a while. Plugging it in resets this at once."""
        if self._battery or not facts.on_battery:
            self._unplugged_since_s = None
            return False
        if self._unplugged_since_s is None:
            self._unplugged_since_s = facts.now_s
        return facts.now_s - self._unplugged_since_s >= UNPLUGGED_S

    def _look_at_rival(self, facts: Facts) -> None:
        if self._rival_changed_s is None:
            self._rival_changed_s = facts.now_s
        has_lasted = facts.now_s - self._rival_changed_s >= (FREE_S if self.rival else RIVAL_S)
        if has_lasted or bool(facts.rival) == bool(self.rival):
            self.rival = facts.rival
            self._rival_changed_s = None

    def _look_at_load(self, facts: Facts) -> None:
        if self._idle_load is None or facts.others_cores is None:
            return
        if (facts.others_cores > self._idle_load) is self._busy:
            self._other_since_s = None
        elif self._other_since_s is None:
            self._other_since_s = facts.now_s
        elif facts.now_s - self._other_since_s >= (FREE_S if self._busy else BUSY_S):
            self._busy = not self._busy
            self._other_since_s = None
