"""What each seed plays. Consecutive seeds cycle through the modes, their kinds and the setups.

The first events in training and after the end cycle too, so that each mode meets each common one.
All others are drawn.
A seed with a file in `stored/` plays the events in that file instead.
"""

from __future__ import annotations

import json
import random
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from benchmarks.week.events.table import EVENTS
from benchmarks.week.group import SETUPS, Setup
from murmura.node.modes import info_of
from testkit.world.kinds import KINDS

MODES: Final = tuple(dict.fromkeys(kind.mode for kind in KINDS.values()))
STORED: Final = Path(__file__).parent / "stored"
_IN_NEXT_VERSION: Final = ("kill", "stop", "sleep", "pause", "partition", "full_disk", "extend")
_TWO_DEVICES: Final = ("", "", "", "a", "b")


@dataclass(frozen=True, slots=True)
class Pair:
    first: str
    second: str
    gap_s: float = 10.0
    """From the start of the first event, or from its repair."""
    in_recovery: bool = False
    """The first event is repaired before the second."""
    lasts_s: float = 20.0
    """At least; the checks may wait longer."""


@dataclass(frozen=True, slots=True)
class Plan:
    kind: str
    setup: Setup
    in_training: tuple[Pair, ...] = ()
    after_the_end: tuple[Pair, ...] = ()
    progress: float = 0.3
    """The share of the steps that precedes the first pair."""
    two_devices: str = ""
    """The member that runs a node on each of two devices."""
    has_questions: bool = False
    uses_join: bool = False
    """Members type `murmura join` instead of `murmura run`."""
    has_failover: bool = False
    """Before the first pair, most machines die together and are replaced by empty ones."""
    is_unattended: bool = False
    """The run has `--failover`, so that failover gets no command."""
    has_late_owner: bool = False
    """After the first pair, the owner stays away until the others have finished."""
    in_next_version: tuple[Pair, ...] = ()
    """If any, the owner's `murmura train` is repeated with edited data at the end of the week."""

    @property
    def verbs(self) -> tuple[str, str]:
        """The commands that start the founder and the other members."""
        if not self.uses_join:
            return "run", "run"
        is_whole_job = self.setup == "job" and KINDS[self.kind].data == "text"
        return "train" if is_whole_job else "run", "join"


def plan_of(seed: int) -> Plan:
    path = STORED / f"{seed}.json"
    if not path.exists():
        return _draw(seed)
    fields = json.loads(path.read_text())
    for name in ("in_training", "after_the_end", "in_next_version"):
        fields[name] = tuple(Pair(**pair) for pair in fields.get(name, ()))
    return Plan(**fields)


def store(seed: int) -> None:
    """Keep a seed's events, whatever becomes of the table from which they were drawn."""
    text = json.dumps(asdict(plan_of(seed)), indent=1)
    (STORED / f"{seed}.json").write_text(f"{text}\n")


def stored_seeds() -> list[int]:
    return sorted(int(path.stem) for path in STORED.glob("*.json"))


def _draw(seed: int) -> Plan:
    rng = random.Random(f"plan {seed}")
    turn, mode = divmod(seed, len(MODES))
    kinds = [name for name, kind in KINDS.items() if kind.mode == MODES[mode]]
    kind = kinds[turn % len(kinds)]
    setup = SETUPS[(turn // len(kinds) + turn % len(kinds)) % len(SETUPS)]
    events = {name: e.weight for name, e in EVENTS.items() if e.fits(KINDS[kind], setup)}

    def pair() -> Pair:
        first, second = rng.choices(list(events), list(events.values()), k=2)
        gap_s = rng.choice((0.0, 0.3, 2.0, 8.0, 25.0))
        return Pair(first, second, gap_s, rng.random() < 0.3, rng.choice((5.0, 5.0, 20.0, 80.0)))

    progress = rng.choice((0.1, 0.3, 0.3, 0.6, 0.95))
    common = [name for name, event in EVENTS.items() if event.is_common]
    opening = replace(pair(), first=common[turn % len(common)])
    in_training = (opening, pair()) if progress < 0.5 else (opening,)
    closing = pair()
    if closing.first in common:  # rarer events keep their draws
        closing = replace(closing, first=common[(turn + len(common) // 2) % len(common)])
    two_devices = (
        _TWO_DEVICES[turn % len(_TWO_DEVICES)] if info_of(MODES[mode]).node_per_device else ""
    )
    has_questions = MODES[mode] == "pipeline" and turn % 5 in (2, 3)
    plan = Plan(
        kind,
        setup,
        in_training,
        (closing,),
        progress,
        two_devices,
        has_questions,
        uses_join=turn % 7 in (3, 4),
        has_failover=progress < 0.9 and rng.random() < 0.4,
        is_unattended=rng.random() < 0.4,
        has_late_owner=setup == "job" and progress < 0.9 and rng.random() < 0.6,
    )
    if replace(plan, uses_join=True).verbs[0] != "train" or rng.random() < 0.5:
        return plan
    first, second = rng.choices(_IN_NEXT_VERSION, k=2)
    return replace(plan, uses_join=True, in_next_version=(Pair(first, second),))
