"""Access to a standalone relay, which belongs to no run.

A run's members meet in a *room*. The holder of the relay's *token* can issue a *pass* for any room.
Invites carry only a pass, and the relay learns neither a run's ID nor its key.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Annotated, Final

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.network.addresses import address_problem
from murmura.protocols.network.codes import code_from_text, code_to_text
from murmura.protocols.schema import SchemaError, Size
from murmura.protocols.wire.untrusted import decoder_of

ROOM_SERVICE: Final = "room"
RELAY_PUNCH_SERVICE: Final = "relay-punch"
"""Like `punch`, but called by the relay, which cannot prove membership."""
TOKEN_PREFIX: Final = "murmura-relay1"
NO_RELAY: Final = "off"
"""In place of a token: use no relay."""
SECRET_BYTES: Final = 32
ADDRESSES_MAX: Final = 3
ROOM_MAX: Final = 64
PEERS_MAX: Final = 256

_Secret = Annotated[bytes, Size(SECRET_BYTES, SECRET_BYTES)]


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayLocation:
    peer: PeerID
    addresses: Annotated[tuple[Annotated[str, Size(1, 160)], ...], Size(1, ADDRESSES_MAX)]
    """Without the /p2p/ part."""

    def __post_init__(self) -> None:
        if any(address_problem(address) or "/p2p" in address for address in self.addresses):
            raise SchemaError("addresses", "must each be a host and a port")


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayPass:
    """In the handshake with the relay, `room` and `key` take the place of a run's ID and key."""

    at: RelayLocation
    room: RunID
    key: _Secret = field(repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayToken:
    at: RelayLocation
    secret: _Secret = field(repr=False)

    def pass_for(self, room: RunID) -> RelayPass:
        key = hmac.digest(self.secret, b"murmura pass" + bytes(room), "sha256")
        return RelayPass(at=self.at, room=room, key=key)

    def to_text(self) -> str:
        return code_to_text(TOKEN_PREFIX, self)


def token_from_text(text: str) -> RelayToken:
    """Raises CodeError."""
    return code_from_text(TOKEN_PREFIX, RelayToken, text)


def room_of(run: RunID, run_key: bytes | None) -> RunID:
    return RunID(hmac.digest(run_key or b"", b"murmura room" + bytes(run), "sha256"))


@dataclass(frozen=True, slots=True, kw_only=True)
class RoomReply:
    peers: Annotated[tuple[PeerID, ...], Size(0, ROOM_MAX)]
    """The others in the caller's room."""


class Rooms:
    """A relay's record of each peer's room."""

    def __init__(self) -> None:
        self._room_of: dict[PeerID, RunID] = {}

    def enter(self, peer: PeerID, room: RunID, connected: Collection[PeerID]) -> RoomReply | None:
        """Forget disconnected peers, and admit this one. Return None if there is no space."""
        self._room_of = {
            other: theirs
            for other, theirs in self._room_of.items()
            if other in connected and other != peer
        }
        others = tuple(other for other, theirs in self._room_of.items() if theirs == room)
        if len(others) >= ROOM_MAX or len(self._room_of) >= PEERS_MAX:
            return None
        self._room_of[peer] = room
        return RoomReply(peers=others)

    def are_together(self, one: PeerID, other: PeerID) -> bool:
        return one in self._room_of and self._room_of[one] == self._room_of.get(other)


room_reply_untrusted = decoder_of(RoomReply)
