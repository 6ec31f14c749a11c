"""What a member trains next: a share of the team's steps, or all steps on its own data."""

from __future__ import annotations

import math
import statistics
from typing import Final

from murmura.protocols.gossip.chunks import Chunks
from murmura.protocols.gossip.events import Assignment, TrainBatch
from murmura.protocols.gossip.roster import Roster
from murmura.protocols.gossip.tally import Tally

_SLOWER_MAX: Final = 8
"""A minority can slow a peer down by at most this factor."""
_STALLED_S: Final = 120.0
"""Nobody waits for a member that has not advanced for this long."""
_STEP_MEMORY: Final = 0.9
_GAIN_MAX: Final = 1.5


class DividedWork:
    """The members' samples add up to the run. A position counts samples."""

    not_before_s = -math.inf

    def __init__(self, roster: Roster, recipe: str, *, steps: int, batch: int) -> None:
        self._roster = roster
        self._recipe = recipe
        self.per_step = batch
        self.total = steps * batch
        self.chunks = Chunks(roster, steps=steps, batch=batch)
        self.tally = Tally(roster, total=self.total, chunk=self.chunks.size)
        self.samples = 0
        self._assigned = 0

    @property
    def position(self) -> int:
        return self.tally.position

    @property
    def milestone(self) -> object:
        """Changes when a report is due."""
        return tuple(self.chunks.held)

    @property
    def position_of_others(self) -> int:
        """Where most others are, if we should follow them there."""
        position = self._roster.median_position
        is_ahead = position == self.total or position > self.position + 2 * self.tally.slack
        return position if is_ahead else 0

    def skip_to(self, position: int) -> None:
        if position > self.position:
            self.tally.reach(position)
            self.chunks.skip_to(position)

    def begin(self, now_s: float) -> TrainBatch:
        members = self.tally.effective_members
        self._assigned = max(1, round(self.per_step / members))
        assignment = Assignment(
            positions=self.chunks.take(self._assigned, self.position),
            upcoming=self.chunks.upcoming,
            progress=self.position / self.per_step,
            lr_scale=lr_scale(self._recipe, members, self._assigned / self.per_step),
        )
        return TrainBatch(assignment)

    def trained(self, now_s: float) -> None:
        self.samples += self._assigned
        self.tally.trained(self._assigned)


def lr_scale(recipe: str, members: float, batch_share: float) -> float:
    """Averaging shrinks the members' noisy updates, which a higher rate compensates for."""
    gain = members * batch_share if recipe == "pretraining" else members
    return min(_GAIN_MAX, math.sqrt(math.sqrt(gain)))


class OwnWork:
    """Every member takes all steps, at most `lead_max` ahead of the others. A position counts steps."""

    per_step = 1
    samples = 0

    def __init__(self, roster: Roster, *, steps: int, lead_max: int) -> None:
        self._roster = roster
        self._lead_max = lead_max or steps
        self.total = steps
        self.position = 0
        self._began_s = -math.inf
        self._step_s = 0.0
        """The longest recent step. A member with little data skips many."""

    @property
    def milestone(self) -> object:
        return self.position // max(1, self._lead_max // 4)

    @property
    def position_of_others(self) -> int:
        """Our steps are of use until most others have their final model."""
        live = self._roster.live.values()
        return self.total if 2 * sum(m.report.settled for m in live) > len(live) else 0

    @property
    def not_before_s(self) -> float:
        """Wait for a majority that is behind, and slow down for a minority."""
        waits_s = [
            member.advanced_s + _STALLED_S
            if self.position >= member.report.position + self._lead_max
            else -math.inf
            for member in self._roster.trusted.values()
        ] or [-math.inf]
        slowed_s = min(max(waits_s), self._began_s + _SLOWER_MAX * self._step_s)
        return min(max(slowed_s, statistics.median_low(waits_s)), self._began_s + _STALLED_S)

    def skip_to(self, position: int) -> None:
        self.position = min(self.total, max(self.position, position))

    def begin(self, now_s: float) -> TrainBatch:
        self._began_s = now_s
        return TrainBatch()

    def trained(self, now_s: float) -> None:
        self._step_s = max(now_s - self._began_s, _STEP_MEMORY * self._step_s)
        self.skip_to(self.position + 1)
