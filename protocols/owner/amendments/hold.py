"""Keeps a run at its step while the owner's node gathers the state for an amendment.

A hold expires unless it is renewed, so a run continues if that node fails.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.chain import Chain
from murmura.protocols.schema import Range, Size

SERVICE: Final = "hold"
HOLD_S: Final = 60.0
_CONTEXT: Final = b"murmura/hold/1\0"


@dataclass(frozen=True, slots=True)
class Hold:
    permit: Annotated[bytes, Size(64, 64)]
    """The owner's signature of `permit_statement`."""
    seconds: Annotated[float, Range(0.0, HOLD_S)]
    """0 lets the run continue."""


@dataclass(frozen=True, slots=True)
class Held:
    is_settled: bool
    """No step is being committed or applied on this node."""


def permit_statement(chain: Chain, holder: PeerID) -> bytes:
    """Return what the owner signs to let one node hold the run, until the next amendment."""
    return _CONTEXT + chain.rank.digest + bytes(holder)
