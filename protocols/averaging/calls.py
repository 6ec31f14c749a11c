"""The RPCs of an all-reduce, under the service `averaging`.

| Request | Its tensors | Response |
|---|---|---|
| ChunkCall | The caller's values of one chunk of the callee's shard | The mean of that chunk |
| MeanCall | None | One chunk of a finished mean, as its owner encoded it |

In a verified run, responses also carry the owner's signature of the whole shard. Otherwise that to a
ChunkCall may carry a Receipt. Chunks are encoded in both
directions (`swarm.runtime.averaging.codecs`).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final, TypeAlias

from murmura.protocols.averaging.messages import Attempt, Digest, MemberIndex
from murmura.protocols.schema import Range
from murmura.protocols.wire.untrusted import Tagged

ChunkIndex = Annotated[int, Range(0, 1 << 20)]
SECONDS_MAX: Final = 1e6
Seconds = Annotated[float, Range(0.0, SECONDS_MAX)]


@dataclass(frozen=True, slots=True)
class ChunkCall:
    """Contributes one chunk to the callee's shard, and requests its mean."""

    round_id: Digest
    exchange: Attempt
    chunk: ChunkIndex
    """The index within the callee's shard."""


@dataclass(frozen=True, slots=True)
class MeanCall:
    """Requests one chunk of a finished mean."""

    round_id: Digest
    exchange: Attempt
    part: MemberIndex
    """The shard, by its owner's position in the exchange's group."""
    chunk: ChunkIndex


@dataclass(frozen=True, slots=True)
class Arrival:
    """When the first chunks of the caller, the median member and the last one reached an owner."""

    own_s: Seconds
    usual_s: Seconds
    last_s: Seconds


@dataclass(frozen=True, slots=True)
class Receipt:
    """Describes the mean of a chunk."""

    exchange: Attempt
    """The attempt whose members were summed. It may be later than the caller's."""
    arrival: Arrival | None = None


CallMessage: TypeAlias = ChunkCall | MeanCall
_TAGS: Final[dict[str, type[CallMessage]]] = {"chunk": ChunkCall, "mean": MeanCall}
_CODEC: Final = Tagged[CallMessage]("averaging call", _TAGS)
encode_call = _CODEC.encode
decode_call_untrusted = _CODEC.decode_untrusted
is_call = _CODEC.has_tag
