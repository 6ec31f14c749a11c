"""The RPCs of an all-reduce, under the service `averaging`.

| Request | Its tensors | Response |
|---|---|---|
| ChunkCall | The caller's values of one chunk of the callee's shard | The mean of that chunk |
| MeanCall | None | One chunk of a finished mean, as its owner encoded it |

In a verified run, responses also carry the owner's signature of the whole shard. Chunks are encoded
in both directions (`swarm.averaging.codecs`).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Final, TypeAlias

from murmura.protocols.averaging.messages import Attempt, Digest, MemberIndex
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.schema import Range, SchemaError, decode, encode

ChunkIndex = Annotated[int, Range(0, 1 << 20)]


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


CallMessage: TypeAlias = ChunkCall | MeanCall
_TAGS: Final[dict[str, type[CallMessage]]] = {"chunk": ChunkCall, "mean": MeanCall}
_TAG_OF: Final = {shape: tag for tag, shape in _TAGS.items()}


def encode_call(message: CallMessage) -> dict[str, Any]:
    """Return the plain form: {"tag": ..., "body": {...}}."""
    return {"tag": _TAG_OF[type(message)], "body": encode(message)}


def is_call(data: Any) -> bool:
    """Tell whether this is tagged as a call, rather than as a message for the core."""
    return isinstance(data, dict) and isinstance(data.get("tag"), str) and data["tag"] in _TAGS


def decode_call_untrusted(data: Any) -> CallMessage:
    """Check and build one call. Raises RemoteProtocolError only."""
    if not is_call(data) or data.keys() != {"tag", "body"}:
        raise RemoteProtocolError("an averaging call is a map of tag and body")
    try:
        message: CallMessage = decode(_TAGS[data["tag"]], data["body"])
    except SchemaError as error:
        raise RemoteProtocolError(f"bad {data['tag']} call: {error.problem}") from error
    return message
