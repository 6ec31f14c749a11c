"""One peer's part of an adaptive run: the samples assigned to it, and how fast it gets through them."""

from __future__ import annotations

import itertools
import statistics
from collections import deque
from typing import Final

from murmura.protocols.collective.plan import SECONDS_MAX, WorkReport
from murmura.protocols.collective.recipe import Cost

_RECENT_STEPS: Final = 32
_RECENT_ROUNDS: Final = 3


class LocalWork:
    def __init__(self) -> None:
        self.samples = 0
        """Trained, and in no average yet."""
        self.submitted = 0
        """Those of them that are in the latest outer gradient."""
        self._assigned: deque[range] = deque()
        self._steps: deque[Cost] = deque(maxlen=_RECENT_STEPS)
        self._links_s: deque[float] = deque(maxlen=_RECENT_ROUNDS)
        self._best_link_s = SECONDS_MAX
        self._alone_s = deque([0.0], maxlen=_RECENT_ROUNDS)
        self._expected_sample_s = 0.0
        self._expected_link_s = 0.0

    @property
    def backlog(self) -> int:
        return sum(map(len, self._assigned))

    @property
    def assigned(self) -> tuple[range, ...]:
        return tuple(self._assigned)

    def assign(self, positions: range) -> None:
        if positions:
            self._assigned.append(positions)

    def release(self) -> None:
        """Give up the samples that are not trained yet."""
        self._assigned.clear()

    def keep(self, count: int) -> None:
        """Give up all but the next `count` samples."""
        kept = []
        for positions in self._assigned:
            kept.append(positions[: max(0, count)])
            count -= len(positions)
        self._assigned = deque(filter(None, kept))

    def peek(self, count: int) -> tuple[int, ...]:
        """Return the positions of the next batch."""
        return tuple(itertools.islice(itertools.chain(*self._assigned), count))

    def take(self, count: int) -> tuple[int, ...]:
        """Like `peek`, and count them as trained."""
        taken: list[int] = []
        while self._assigned and (missing := count - len(taken)):
            first = self._assigned.popleft()
            taken += first[:missing]
            if rest := first[missing:]:
                self._assigned.appendleft(rest)
        self.samples += len(taken)
        return tuple(taken)

    def averaged(self) -> None:
        self.samples = self.samples - self.submitted
        self.submitted = 0

    def rolled_back(self, *, in_transit: bool) -> None:
        """The local model has lost its work. An outer gradient in flight still counts."""
        self.samples = self.submitted = self.submitted if in_transit else 0

    def expect(self, sample_s: float, link_s: float) -> None:
        """Report these times, from tests before joining, until steps and rounds are measured."""
        self._expected_sample_s = sample_s
        self._expected_link_s = link_s

    def timed_step(self, samples: int, gradient_s: float, overhead_s: float) -> None:
        self._steps.append(
            Cost(min(SECONDS_MAX, gradient_s / samples), min(SECONDS_MAX, overhead_s))
        )

    def timed_round(self, seconds: float, waited_s: float = 0.0) -> None:
        """`waited_s` tells the planner what a slow member costs, even if no round was without it."""
        self._links_s.append(min(SECONDS_MAX, seconds))
        self._best_link_s = min(self._best_link_s, seconds - waited_s)

    def timed_alone(self, seconds: float) -> None:
        self._alone_s.append(seconds)

    @property
    def alone_s(self) -> float:
        """The time from the start of a round without others to its outer step; 0 until it is known."""
        return min(self._alone_s)

    def group_shrank(self) -> None:
        """The peer that is gone may have caused the recent delays, so assume the best again."""
        if self._links_s:
            self._links_s[-1] = self._best_link_s

    @property
    def cost(self) -> Cost:
        """The median of the recent steps, which ignores warm-up and pauses; zero before the first."""
        return Cost(
            statistics.median_low([step.sample_s for step in self._steps] or [0.0]),
            statistics.median_low([step.overhead_s for step in self._steps] or [0.0]),
        )

    @property
    def _is_linked(self) -> bool:
        """The first round includes connecting."""
        return len(self._links_s) > 1

    @property
    def link_s(self) -> float:
        return min(self._links_s) if self._is_linked else self._expected_link_s

    def submit(self, *, joining: bool) -> WorkReport:
        self.submitted = self.samples
        cost = self.cost
        return WorkReport(
            samples=self.samples,
            backlog=self.backlog,
            sample_s=cost.sample_s or self._expected_sample_s,
            overhead_s=cost.overhead_s,
            link_s=self.link_s,
            best_link_s=self._best_link_s if self._is_linked else self._expected_link_s,
            joining=joining,
        )
