"""The control messages of a collective run, apart from those that form groups.

| service | request | answer |
|---|---|---|
| `collective` | StatusWanted | PeerStatus |
| `collective` (cast) | RoundBegins | |
| `collective` (cast) | Overtaken | |
| `collective` (cast) | Leaving | |
| `collective` (cast) | Joining | |

Outer states are fetched as snapshots of the parts `outer/0`, `outer/1`, ... from the service `state`.
Tags are part of the wire form: adding a message adds a tag, an old tag never changes its meaning.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal, TypeAlias, TypeVar

from murmura.protocols.collective.settings import FRAGMENTS_MAX
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.schema import Natural, Range, SchemaError, Size, decode, encode

T = TypeVar("T")
FragmentIndex = Annotated[int, Range(0, FRAGMENTS_MAX - 1)]
Line = Annotated[bytes, Size(16, 16)]
"""A lineage hash. It identifies a fragment's outer state by the rounds that produced it."""
HISTORY_MAX: Final = 8
Stance: TypeAlias = Literal["open", "unknown", "refused"]
"""Toward a clearly further state: it will be tested, its holder is unknown, or it has failed."""


@dataclass(frozen=True, slots=True)
class FragmentStatus:
    """Identifies one fragment's outer state."""

    version: Natural
    """The local step of its last round; 0 if it has had none."""
    lines: Annotated[tuple[Line, ...], Size(1, HISTORY_MAX)]
    """Its lineage hash, followed by those of its ancestors, newest first."""
    round: Natural
    """The version of its round in flight, which will replace this state; 0 if none."""


@dataclass(frozen=True, slots=True)
class StatusWanted:
    """Requests a `PeerStatus`."""


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """A peer's step and outer state."""

    step: Natural
    """The run's local step; 0 while the peer has no state."""
    fragments: Annotated[tuple[FragmentStatus, ...], Size(0, FRAGMENTS_MAX)]
    """Empty until the peer has a state that others could adopt."""


@dataclass(frozen=True, slots=True)
class RoundBegins:
    """The sender is starting a round. Peers with the same outer state may join early."""

    fragment: FragmentIndex
    version: Natural
    line: Line


@dataclass(frozen=True, slots=True)
class Overtaken:
    """Answers a RoundBegins: the sender's outer state descends from the announced one."""

    fragment: FragmentIndex
    line: Line
    """The sender's lineage hash."""


@dataclass(frozen=True, slots=True)
class Leaving:
    """The sender is leaving the run."""


@dataclass(frozen=True, slots=True)
class Joining:
    """In adaptive runs only: the sender has this outer state, and wants a share of the work."""

    line: Line


Message: TypeAlias = StatusWanted | Joining | PeerStatus | RoundBegins | Overtaken | Leaving
_TAGS: Final[dict[str, type[Message]]] = {
    "standing-wanted": StatusWanted,
    "standing": PeerStatus,
    "round-begins": RoundBegins,
    "overtaken": Overtaken,
    "leaving": Leaving,
    "joining": Joining,
}
_TAG_OF: Final = {shape: tag for tag, shape in _TAGS.items()}


def encode_message(message: Message) -> dict[str, Any]:
    """Return the plain form: {"tag": ..., "body": {...}}."""
    return {"tag": _TAG_OF[type(message)], "body": encode(message)}


def decode_message_untrusted(data: Any) -> Message:
    """Check and build one message. Raises RemoteProtocolError only."""
    if not isinstance(data, dict) or data.keys() != {"tag", "body"}:
        raise RemoteProtocolError("a collective message must be a map of tag and body")
    shape = _TAGS.get(data["tag"]) if isinstance(data["tag"], str) else None
    if shape is None:
        raise RemoteProtocolError("unknown message of a collective run")
    try:
        message: Message = decode(shape, data["body"])
    except SchemaError as error:
        raise RemoteProtocolError(f"bad {data['tag']} message: {error.problem}") from error
    return message


def decode_untrusted(shape: type[T], data: Any) -> T:
    """Decode a message whose type is known, so that it has no tag. Raises RemoteProtocolError."""
    try:
        return decode(shape, data)
    except SchemaError as error:
        raise RemoteProtocolError(f"not a {shape.__name__}: {error.problem}") from error
