"""The metadata in a checkpoint of a peer's own model. Does not import torch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted

_NUMBER_MAX: Final = (1 << 31) - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnNote:
    averages: int = 0
    """The number of averages in the model."""
    base: bytes = b""
    """Identifies the shared state that it started from, if there is one."""
    alone: bool = False
    """The peer trained alone, so this is the run's best model."""
    settled: bool = False
    """Its steps since `base` are in no other peer's model."""
    phase: int = 0
    """The number of the amendment under which it was written."""
    confirmed: bool = False
    """It is the run's final model, and another member held it too."""

    def to_bytes(self) -> bytes:
        note: dict[str, Any] = {"averages": self.averages}
        if self.base:
            note |= {"base": self.base, "alone": self.alone, "settled": self.settled}
        if self.phase:
            note["phase"] = self.phase
        if self.confirmed:
            note["confirmed"] = True
        return bytes(msgpack.packb(note))


def own_note(raw: bytes) -> OwnNote:
    """Read a note. Missing or malformed fields get their defaults."""
    try:
        note = unpack_untrusted(raw)
    except RemoteProtocolError:
        return OwnNote()
    if not isinstance(note, dict):
        return OwnNote()
    averages = note.get("averages")
    base = note.get("base")
    phase = note.get("phase")
    return OwnNote(
        averages=averages if type(averages) is int and 0 <= averages <= _NUMBER_MAX else 0,
        base=base if isinstance(base, bytes) else b"",
        alone=note.get("alone") is True,
        settled=note.get("settled") is True,
        phase=phase if type(phase) is int else 0,
        confirmed=note.get("confirmed") is True,
    )
