"""The daemon's protocol with its DHT process: a 4-byte little-endian length, then a msgpack map.

    request   {"id": n, "ask": name, "with": {...}}
    response  {"id": n, "answer": {...}} or {"id": n, "failed": one sentence}

Responses may arrive in any order. The DHT process is exposed to untrusted peers, so the daemon
treats its responses as untrusted too: they are bounded and decoded by schema.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Annotated, Any, Final, TypeAlias

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.network.records import RECORD_BYTES_MAX
from murmura.protocols.schema import Natural, Range, Size, encode
from murmura.protocols.wire.untrusted import decode_untrusted

LENGTH: Final = struct.Struct("<I")
RECORDS_MAX: Final = 1024
"""Records per response, which is also the most that a node stores under one key."""
MESSAGE_BYTES_MAX: Final = RECORDS_MAX * (RECORD_BYTES_MAX + 128)
"""An answer full of the largest records: 4.8 MB. Usual ones have a few kB."""
PEERS_MAX: Final = 256

Digest: TypeAlias = Annotated[bytes, Size(20, 20)]
RawRecord: TypeAlias = Annotated[bytes, Size(1, RECORD_BYTES_MAX)]
Seconds: TypeAlias = Annotated[float, Range(-1e11, 1e11)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Meet:
    """Greet these peers, to which the transport is connected, and find our neighbours through them."""

    peers: Annotated[tuple[PeerID, ...], Size(0, PEERS_MAX)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Greeting:
    """One peer's response to a greeting."""

    peer: PeerID
    answered: bool
    sees_us: bool = False
    """The peer could also reach our DHT node, so both are in the same DHT."""
    skew_s: Seconds = 0.0
    """Its clock minus ours, half a round trip taken off."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Met:
    """The result for each greeted peer, in order."""

    greetings: Annotated[tuple[Greeting, ...], Size(0, PEERS_MAX)]


@dataclass(frozen=True, slots=True, kw_only=True)
class SealedRecord:
    """A signed record and its key digest."""

    digest: Digest
    raw: RawRecord


@dataclass(frozen=True, slots=True, kw_only=True)
class Store:
    """Store our records, several keys at once, at the peers nearest to each."""

    records: Annotated[tuple[SealedRecord, ...], Size(0, RECORDS_MAX)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """For each record, in order: how many other peers took it, and whether we hold it ourselves."""

    by_others: Annotated[tuple[Natural, ...], Size(0, RECORDS_MAX)]
    by_us: Annotated[tuple[bool, ...], Size(0, RECORDS_MAX)]
    alone: bool
    """No other DHT peer is known, so only this node can store records."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LookUp:
    """Ask the peers nearest to a key, and ourselves, for what they hold under it."""

    digest: Digest


@dataclass(frozen=True, slots=True, kw_only=True)
class LookUpFirst:
    """Like `LookUp`, but respond with the first non-empty result while the search continues."""

    digest: Digest


@dataclass(frozen=True, slots=True, kw_only=True)
class LookUpRest:
    """Get the final result of this key's latest `LookUpFirst`, or search again if it has ended."""

    digest: Digest


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundRecord:
    """A record that passed the checks of the dht process, and the sub-key it was under."""

    owner: PeerID
    raw: RawRecord


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """At most one record per owner, its newest."""

    records: Annotated[tuple[FoundRecord, ...], Size(0, RECORDS_MAX)]


@dataclass(frozen=True, slots=True, kw_only=True)
class AskStatistics:
    """Request the DHT's statistics."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Statistics:
    """Counters since this DHT process started."""

    peers: Natural
    """Peers in the routing table."""
    records: Natural
    """Records stored here, for all owners."""
    record_bytes: Natural
    refused_stores: Annotated[dict[str, Natural], Size(0, 64)]
    """Rejected store requests, by `protocols.network.records.Refusal`."""
    refused_reads: Annotated[dict[str, Natural], Size(0, 64)]
    """Rejected lookup results, by `protocols.network.records.Refusal`."""


Question: TypeAlias = Meet | Store | LookUp | LookUpFirst | LookUpRest | AskStatistics
Answer: TypeAlias = Met | Stored | Found | Statistics

QUESTIONS: Final[dict[str, type[Question]]] = {
    shape.__name__: shape for shape in (Meet, Store, LookUp, LookUpFirst, LookUpRest, AskStatistics)
}


@dataclass(frozen=True, slots=True)
class Failed:
    """The DHT process failed a request."""

    reason: str


def pack_question(number: int, question: Question) -> bytes:
    """Return length and body."""
    return _pack({"id": number, "ask": type(question).__name__, "with": encode(question)})


def pack_answer(number: int, answer: Answer | Failed) -> bytes:
    """Return length and body."""
    if isinstance(answer, Failed):
        return _pack({"id": number, "failed": answer.reason[:500]})
    return _pack({"id": number, "answer": encode(answer)})


def body_length_untrusted(raw: bytes) -> int:
    """Read the length before a body. Raises RemoteProtocolError when it is over the bound."""
    (length,) = LENGTH.unpack(raw)
    if not 0 < length <= MESSAGE_BYTES_MAX:
        raise RemoteProtocolError(f"a dht message of {length} bytes; at most {MESSAGE_BYTES_MAX}")
    return int(length)


def question_untrusted(body: bytes) -> tuple[int, Question]:
    """Decode a question. Raises RemoteProtocolError only."""
    match unpack_untrusted(body):
        case {"id": int(number), "ask": str(name), "with": content} if name in QUESTIONS:
            return number, decode_untrusted(QUESTIONS[name], content)
    raise RemoteProtocolError("not a request to the dht process")


def answer_untrusted(body: bytes) -> tuple[int, Any]:
    """Return the request ID and either data for `decode` or a Failed. Raises RemoteProtocolError."""
    match unpack_untrusted(body):
        case {"id": int(number), "answer": answer}:
            return number, answer
        case {"id": int(number), "failed": str(reason)}:
            return number, Failed(reason)
    raise RemoteProtocolError("not a response from the dht process")


def _pack(data: Any) -> bytes:
    body = msgpack.packb(data)
    return LENGTH.pack(len(body)) + bytes(body)
