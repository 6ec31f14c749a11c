"""What a week has played, and which invariants it has broken."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, get_args

import trio

from benchmarks.week.exemptions import Exemption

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
    "honest_suspended",
    "failed_failovers",
    "wrong_results",
    "slowed_by_joiners",
]
FAILURES: Final = get_args(Failure)


@dataclass(frozen=True, slots=True)
class Model:
    """A final model, or one expert of a routed run."""

    sha256: str
    loss: float
    must_be_exact: bool = False


@dataclass(slots=True)
class Findings:
    failures: dict[Failure, str] = field(default_factory=dict)
    """The first of each kind."""
    counts: Counter[str] = field(default_factory=Counter)
    """Events and checks, which show that the weeks reach what they are meant to test."""
    exemptions: set[Exemption] = field(default_factory=set)
    models: list[Model] = field(default_factory=list)
    """They are compared with an undisturbed run once the week is over."""

    def excuses(self, conditions: Mapping[Exemption, object]) -> bool:
        """Tell whether an exemption applies, and record the first. Ask only if a check would fail."""
        exemption = next((each for each, applies in conditions.items() if applies), None)
        if exemption and exemption not in self.exemptions:
            self.exemptions.add(exemption)
            log.info("WEEK exemption: %s", exemption.name)
        return exemption is not None

    def note(self, kind: str, text: object = "") -> None:
        self.counts[kind] += 1
        log.info("WEEK %s %s", kind, text)

    def fail(self, kind: Failure, text: str) -> None:
        if kind not in self.failures:
            self.failures[kind] = f"at {trio.current_time():.0f} s, {text}"
            log.info("WEEK FAILURE %s: %s", kind, text)
