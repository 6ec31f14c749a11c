"""What members tell an owner who is about to amend a run. It can only make that node refuse or warn."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.owner.amendments.amendment import Digest
from murmura.protocols.schema import Natural, Size

SERVICE: Final = "standing"
MEMBERS_MAX: Final = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """One node's place in the run."""

    peer: PeerID
    step: Natural | None = None
    """The step of the model that it trains. None on standby, while suspended, or without a model."""
    role: Annotated[str, Size(0, 64)] = ""
    keeps_state: bool = False
    """It resumes from its own checkpoint after an amendment."""
    origin: Digest | None = None
    """See `RunSpec.origin`."""
    members: Annotated[tuple[PeerID, ...], Size(0, MEMBERS_MAX)] = ()
    """The peers that it trains with."""


@dataclass(frozen=True, slots=True)
class Survey:
    """The owner's node, and the members that have answered it."""

    standings: Annotated[tuple[Standing, ...], Size(0, MEMBERS_MAX + 1)] = ()
