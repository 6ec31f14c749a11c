"""What a week has played, and which invariants it has broken."""

from __future__ import annotations

import logging
from collections import Counter
from dataclasses import dataclass, field
from typing import Final, Literal, get_args

import trio

log = logging.getLogger(__name__)

Failure = Literal[
    "silent_losses",
    "unfinished",
    "models_differing",
    "false_health_reports",
    "silent_stalls",
    "damaged_results",
    "failed_exports",
    "lost_on_leave",
    "honest_blamed",
]
FAILURES: Final = get_args(Failure)


@dataclass(slots=True)
class Findings:
    failures: dict[Failure, str] = field(default_factory=dict)
    """The first of each kind."""
    counts: Counter[str] = field(default_factory=Counter)
    """Events and checks, which show that the weeks reach what they are meant to test."""

    def note(self, kind: str, text: object = "") -> None:
        self.counts[kind] += 1
        log.info("WEEK %s %s", kind, text)

    def fail(self, kind: Failure, text: str) -> None:
        if kind not in self.failures:
            self.failures[kind] = f"at {trio.current_time():.0f} s, {text}"
            log.info("WEEK FAILURE %s: %s", kind, text)
