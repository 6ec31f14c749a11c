"""A team's queue as followers see it. It is only shown, and moves no node."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.owner.team.announcement import QUEUED_MAX, Permit
from murmura.protocols.schema import Size
from murmura.protocols.wire.ports import VerifySignature

SERVICE: Final = "team-queue"
NAME_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class QueueQuestion:
    """Asks a member of the present run for the runs that it is to start."""


@dataclass(frozen=True, slots=True)
class Upcoming:
    names: Annotated[tuple[Annotated[str, Size(0, 4 * NAME_MAX)], ...], Size(0, QUEUED_MAX)] = ()
    permit: Permit | None = None
    """That of the first run, which shows that the owner has chosen the sender."""

    def is_genuine(
        self, sender: PeerID, run: RunID, owner: PeerID, verify: VerifySignature
    ) -> bool:
        permit = self.permit
        if permit is None or permit.founder != sender or run not in permit.after:
            return False
        return permit.is_from(owner, verify)
