"""Messages of the `moe-members` service.

| request | reply |
|---|---|
| ResultReport | ResultReport |
| NotesWanted | Notes |
| FinalWanted | FinalModel |
| Deposit | Deposited |

The `moe-final` service serves the final model's parts by hash, as the `files` service would.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Annotated, Final, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.models.state_calls import Root
from murmura.protocols.moe.messages import Generation, SnapshotOffer, UIDText, Version
from murmura.protocols.schema import Natural, Size
from murmura.protocols.wire.untrusted import Tagged

MEMBERS_SERVICE: Final = "moe-members"
FINAL_SERVICE: Final = "moe-final"
SETBACKS_MAX: Final = 8192
_EXPERTS_MAX: Final = 16384


FinalName: TypeAlias = Root
"""The hash of all parts' hashes."""


@dataclass(frozen=True, slots=True)
class FinalModel:
    """The hashes of a finished run's parameters. Experts are in the order of the run's grids."""

    trunk: Root
    experts: Annotated[tuple[Root, ...], Size(1, _EXPERTS_MAX)]
    versions: Annotated[tuple[Version, ...], Size(1, _EXPERTS_MAX)]
    trunks: Natural
    """The number of trainers whose trunks were averaged."""

    @property
    def name(self) -> FinalName:
        return hashlib.sha256(b"".join((self.trunk, *self.experts))).digest()


@dataclass(frozen=True, slots=True, kw_only=True)
class ResultReport:
    """A member's own state."""

    revision: Annotated[bytes, Size(0, 64)] = b""
    """Differs between members while an amendment spreads."""
    step: Natural | None = None
    """None if it does not train."""
    is_done: bool = False
    """Its trunk has finished training."""
    final: FinalName | None = None
    stored: Natural = 0
    """How many parts of that model are on its disk."""
    is_leaving: bool = False
    notes: Annotated[bytes, Size(0, 32)] = b""
    """Changes with its `Notes`; empty if it has none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Setback:
    """An expert has continued without the last state of its host."""

    uid: UIDText
    epoch: Generation
    """The generation that ended; 0 if it is unknown."""
    holder: PeerID | None
    resumed: Version | None
    """The version from which the expert continued; None if its host has only left so far."""
    reached: Version | None
    """The last version that any member saw before."""
    is_reset: bool = False
    """It continued from its initial weights."""
    is_late: bool = False
    """It was given up after the last step, so no training has made up for it."""

    @property
    def steps_lost(self) -> int | None:
        if self.resumed is None:
            return 0
        return None if self.reached is None else max(0, self.reached - self.resumed)

    @property
    def is_loss(self) -> bool:
        return self.is_reset or self.steps_lost != 0


@dataclass(frozen=True, slots=True)
class Notes:
    setbacks: Annotated[tuple[Setback, ...], Size(0, SETBACKS_MAX)] = ()
    given_up: Annotated[tuple[UIDText, ...], Size(0, _EXPERTS_MAX)] = ()
    """The experts that the sender's own operator has given up, while they still lack a host."""


@dataclass(frozen=True, slots=True)
class NotesWanted:
    pass


@dataclass(frozen=True, slots=True)
class FinalWanted:
    pass


@dataclass(frozen=True, slots=True)
class Deposit:
    """Leaving node -> member: write this state to your disk, unless you have a further one."""

    offer: SnapshotOffer
    is_last: bool = False
    """The sender hosts the expert, and no longer trains it."""


@dataclass(frozen=True, slots=True)
class Deposited:
    is_stored: bool


Message: TypeAlias = (
    ResultReport | NotesWanted | Notes | FinalWanted | FinalModel | Deposit | Deposited
)
_CODEC: Final = Tagged[Message](
    "member message",
    {
        "report": ResultReport,
        "notes-wanted": NotesWanted,
        "notes": Notes,
        "final-wanted": FinalWanted,
        "final": FinalModel,
        "deposit": Deposit,
        "deposited": Deposited,
    },
)
encode_message = _CODEC.encode
decode_message_untrusted = _CODEC.decode_untrusted
