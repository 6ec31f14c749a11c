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
from typing import Annotated, Final, Literal, TypeAlias

from murmura.protocols.collective.settings import FRAGMENTS_MAX
from murmura.protocols.schema import Natural, Range, Size
from murmura.protocols.wire.formats import tagged
from murmura.protocols.wire.untrusted import Tagged

FragmentIndex = Annotated[int, Range(0, FRAGMENTS_MAX - 1)]
LineageHash = Annotated[bytes, Size(16, 16)]
"""A lineage hash. It identifies a fragment's outer state by the rounds that produced it."""
HISTORY_MAX: Final = 8
Stance: TypeAlias = Literal["open", "unknown", "refused"]
"""Toward a clearly further state: it will be tested, its holder is unknown, or it has failed."""


@dataclass(frozen=True, slots=True)
class FragmentStatus:
    """Identifies one fragment's outer state."""

    version: Natural
    """The local step of its last round; 0 if it has had none."""
    lines: Annotated[tuple[LineageHash, ...], Size(1, HISTORY_MAX)]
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
    """The run's local step. Without fragments, that of a resuming peer's stored state, or 0."""
    fragments: Annotated[tuple[FragmentStatus, ...], Size(0, FRAGMENTS_MAX)]
    """Empty until the peer has a state that others could adopt."""


@dataclass(frozen=True, slots=True)
class RoundBegins:
    """The sender is starting a round. Peers with the same outer state may join early."""

    fragment: FragmentIndex
    version: Natural
    line: LineageHash


@dataclass(frozen=True, slots=True)
class Overtaken:
    """Answers a RoundBegins: the sender's outer state descends from the announced one."""

    fragment: FragmentIndex
    line: LineageHash
    """The sender's lineage hash."""


@dataclass(frozen=True, slots=True)
class Leaving:
    """The sender is leaving the run."""


@dataclass(frozen=True, slots=True)
class Joining:
    """In adaptive runs only: the sender has this outer state, and wants a share of the work."""

    line: LineageHash


Message: TypeAlias = StatusWanted | Joining | PeerStatus | RoundBegins | Overtaken | Leaving
_TAGS: Final[dict[str, type[Message]]] = {
    "standing-wanted": StatusWanted,
    "standing": PeerStatus,
    "round-begins": RoundBegins,
    "overtaken": Overtaken,
    "leaving": Leaving,
    "joining": Joining,
}
_CODEC: Final = Tagged[Message]("collective message", _TAGS)
MESSAGES: Final = tagged(_CODEC)
encode_message = _CODEC.encode
decode_message_untrusted = _CODEC.decode_untrusted
