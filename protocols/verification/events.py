"""Events and effects of the audit core. Vectors stay with the shell."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias

from murmura.protocols.core import Blame, Received, Send, Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.verification.evidence import Evidence
from murmura.protocols.verification.messages import Committed, Summed

Outcome: TypeAlias = Literal["right", "wrong", "unclear", "withheld", "unknown"]
"""The result of a check. Only the first two lead to a verdict.

- unclear: the difference may be rounding, or an input is missing that no peer must still keep.
- withheld: neither the member nor any other peer provided an input that the member must still have.
- unknown: nothing was recomputed, for lack of the initial state or the accused chunk.
"""

# --- events ---


@dataclass(frozen=True, slots=True)
class RoundEntered:
    """We are in the group of a new round, which may yet fail."""

    now_s: float


@dataclass(frozen=True, slots=True)
class MeanAgreed:
    """An exchange that we were in has committed, so its mean is final."""

    now_s: float
    members: tuple[PeerID, ...]
    """In PeerID order; at least three."""
    committed: tuple[Committed, ...]
    """Each member's commitment, as we received it."""
    secret: bytes
    """The secret that we committed to."""
    judges: int = 0
    """Known peers of the whole run that are past probation. A verdict needs a majority of them."""
    joiners: frozenset[int] = frozenset()
    """Members on probation. Identities are free, so these members neither check nor judge."""
    sums: tuple[Summed, ...] = ()
    """The signed partial sums, as we received them."""
    young: bool = False
    """No peer in the run has completed probation yet, so every member checks another."""
    last: bool = False
    """The run ends with it, so no later draw would catch a cheater."""


@dataclass(frozen=True, slots=True)
class Checked:
    """The response to Check."""

    now_s: float
    place: bytes
    member: int
    outcome: Outcome
    chunk: int = 0
    """The index of the incorrect chunk."""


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
    """A peer that holds that chunk as it was submitted."""
    whole: bool = False
    """Unless that chunk is wrong or missing, compare all others too."""


@dataclass(frozen=True, slots=True)
class Found:
    """A peer has been proven Byzantine."""

    evidence: Evidence


@dataclass(frozen=True, slots=True)
class ForgetPlace:
    """This exchange will not be queried again."""

    place: bytes


AuditEffect: TypeAlias = Send | Blame | Check | Found | ForgetPlace
