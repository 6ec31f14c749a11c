"""What a checkpoint of a peer's own model says of it besides. Without torch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted

_NUMBER_MAX: Final = (1 << 31) - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnNote:
    """Of one checkpoint."""

    averages: int = 0
    """With how many behind it the model was written."""
    base: bytes = b""
    """Name of the state that it began with, where others have that, too."""
    alone: bool = False
    """Nobody had a better model."""
    settled: bool = False
    """What it has learned since then is in nobody else's model."""
    phase: int = 0
    """The number of the amendment under which it was written."""

    def to_bytes(self) -> bytes:
        note: dict[str, Any] = {"averages": self.averages}
        if self.base:
            note |= {"base": self.base, "alone": self.alone, "settled": self.settled}
        if self.phase:
            note["phase"] = self.phase
        return bytes(msgpack.packb(note))


def own_note(raw: bytes) -> OwnNote:
    """Read a note. What it does not say is as in a note that says nothing."""
    try:
        note = unpack_untrusted(raw)
    except RemoteProtocolError:
        return OwnNote()
    if not isinstance(note, dict):
        return OwnNote()
    averages, base, phase = note.get("averages"), note.get("base"), note.get("phase")
    return OwnNote(
        averages=averages if type(averages) is int and 0 <= averages <= _NUMBER_MAX else 0,
        base=base if isinstance(base, bytes) else b"",
        alone=note.get("alone") is True,
        settled=note.get("settled") is True,
        phase=phase if type(phase) is int else 0,
    )
