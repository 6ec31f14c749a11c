"""What happens to the audit of a verified run, and what it wants done. Vectors stay with the shell."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias

from murmura.protocols.core import Blame, Received, Send, Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.verification.evidence import Evidence
from murmura.protocols.verification.messages import Committed, Summed

Outcome: TypeAlias = Literal["right", "wrong", "unclear", "withheld", "unknown"]
"""Of a check. Only the first two lead to a verdict.

- unclear: the difference may be rounding, or an input is missing that nobody has to keep any more.
- withheld: the member did not provide an input that it must still have, and nobody else did.
- unknown: nothing was recomputed, for lack of the initial state or the accused chunk.
"""

# --- events ---


@dataclass(frozen=True, slots=True)
class RoundEntered:
    """We are in the group of a new round, which may yet fail."""

    now_s: float


@dataclass(frozen=True, slots=True)
class MeanAgreed:
    """An exchange that we were in counts: nobody can change its mean any more."""

    now_s: float
    members: tuple[PeerID, ...]
    """In PeerID order; at least three."""
    committed: tuple[Committed, ...]
    """Of each, as it was given to us."""
    secret: bytes
    """What we have committed to ourselves."""
    judges: int = 0
    """Peers of the whole run whose work is used, as far as we know: a verdict of fewer than half of them would convince nobody."""
    newcomers: frozenset[int] = frozenset()
    """Members whose work is not used yet. Identities cost nothing: they check and judge nobody."""
    sums: tuple[Summed, ...] = ()
    """As they were given to us."""
    young: bool = False
    """Nobody in the run is known for its work yet: everybody checks somebody."""
    last: bool = False
    """The run ends with it, so no later draw would catch a cheater."""


@dataclass(frozen=True, slots=True)
class Checked:
    """Answers Check."""

    now_s: float
    place: bytes
    member: int
    outcome: Outcome
    chunk: int = 0
    """That is wrong."""


AuditEvent: TypeAlias = Tick | Received | RoundEntered | MeanAgreed | Checked

# --- effects ---


@dataclass(frozen=True, slots=True)
class Check:
    """Work: recompute a member's local steps, and compare. Answer: Checked. One at a time."""

    place: bytes
    member: int
    chunk: int | None = None
    """Compare this one alone; None: all."""
    witness: PeerID | None = None
    """Who has that chunk as it was handed in."""
    whole: bool = False
    """Unless that chunk is wrong or missing, compare all others too."""


@dataclass(frozen=True, slots=True)
class Found:
    """Somebody has lied, and here is the proof."""

    evidence: Evidence


@dataclass(frozen=True, slots=True)
class ForgetPlace:
    """Nobody will ask about this exchange any more."""

    place: bytes


AuditEffect: TypeAlias = Send | Blame | Check | Found | ForgetPlace
