"""DHT records: a peer's signed, short-lived statement about itself under one key.

Rules:
- A record's sub-key is its owner's PeerID, which contains the public key, so any peer can verify a
  record from just its bytes and its location.
- The signature also covers the key's hash, which is all that a storing node knows of the key. A record
  cannot be moved to another key, and only peers that look a key up know its name.
- An owner's later statement has both a higher sequence number *and* a later expiry. Readers order by the
  former and the DHT by the latter, so they agree. `Author` maintains this, unless a clock change in either
  direction would make the record unacceptable.
- Checks run cheapest first. Each refusal has a name, so that it can be counted.
"""

from __future__ import annotations

import enum
import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Final

import msgpack

from murmura.protocols.errors import LocalProtocolError, RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.schema import Natural, Range, SchemaError, Size, decode, encode
from murmura.protocols.wire.ports import DirectoryRecord, Signer, VerifySignature

VALUE_BYTES_MAX: Final = 4096
"""Enough for a few addresses and numbers. Larger data is fetched from the peer itself."""
RECORD_BYTES_MAX: Final = VALUE_BYTES_MAX + 512
"""Value, PeerID, signature and times, with room to spare."""
KEY_CHARACTERS_MAX: Final = 256
LIFETIME_S_MAX: Final = 600.0
"""Bounds how long a dead peer stays listed, whatever lifetime it requested."""
HORIZON_S: Final = LIFETIME_S_MAX + 10.0
"""The latest accepted expiry. The margin lets `Author` outlast a statement's predecessor."""
SKEW_S_MAX: Final = 3.0
"""The tolerated clock skew, as in hivemind's DHT. More shows in `status`, and records are refused."""
_CONTEXT: Final = "murmura/directory/1"
_STEP_S: Final = 0.001
"""How much later a statement expires than its predecessor. Above a double's resolution at Unix time."""


class Refusal(enum.StrEnum):
    """Why a record was not accepted."""

    TOO_LARGE = "too-large"
    MALFORMED = "malformed"
    """Not a valid record, or not stored the way records are."""
    FOREIGN = "foreign"
    """Filed under a sub-key that is not its owner's PeerID."""
    EXPIRED = "expired"
    TOO_FAR = "too-far"
    """It expires beyond the horizon or was issued in the future: a wrong clock, or storage abuse."""
    FORGED = "forged"
    """The owner did not sign this, or not for this key."""
    SUPERSEDED = "superseded"
    """The owner has since published a newer record."""
    FULL = "full"
    """A storing node's quota for this owner, for this key or in total is exhausted."""
    TOO_OFTEN = "too-often"
    """The requesting peer has exceeded the storing node's rate limit on record verification."""


class RecordRefusedError(RemoteProtocolError):
    """A record that is dropped and counted under `refusal`."""

    def __init__(self, refusal: Refusal, reason: str) -> None:
        super().__init__(reason)
        self.refusal = refusal


@dataclass(frozen=True, slots=True, kw_only=True)
class Statement:
    """The content of a record. A value of None says that the owner has left."""

    owner: PeerID
    value: Annotated[bytes, Size(0, RECORD_BYTES_MAX)] | None
    issued_s: Annotated[float, Range(0.0, 1e11)]
    """Unix seconds by the owner's clock."""
    expires_s: Annotated[float, Range(0.0, 1e11)]
    sequence: Natural

    def supersedes(self, other: Statement) -> bool:
        """Return whether this is the owner's later statement."""
        return (self.sequence, self.expires_s) > (other.sequence, other.expires_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Record:
    """The wire form: a statement and its signature."""

    statement: Statement
    signature: Annotated[bytes, Size(64, 64)]


def run_key(run: RunID, topic: str) -> str:
    """Return a key scoped to one run. All such keys start with the run ID, so runs never collide."""
    return f"{run}/{topic}"


def key_digest(key: str) -> bytes:
    """Return a key's 20-byte DHT identifier.

    SHA-1 is what Kademlia and hivemind use. It is safe here: moving a signed record would take a
    second preimage, and the protocol, not the attacker, names the keys.
    """
    if not 0 < len(key) <= KEY_CHARACTERS_MAX:
        raise LocalProtocolError(
            f"a DHT key has 1 to {KEY_CHARACTERS_MAX} characters, not {len(key)}"
        )
    return hashlib.sha1(key.encode()).digest()


def seal(signer: Signer, digest: bytes, statement: Statement) -> bytes:
    """Sign a statement for this key digest. Raises LocalProtocolError if readers would refuse it."""
    if statement.owner != signer.peer_id:
        raise LocalProtocolError("a statement can only be sealed by its owner")
    if statement.value is not None and len(statement.value) > VALUE_BYTES_MAX:
        raise LocalProtocolError(
            f"a DHT value has at most {VALUE_BYTES_MAX} bytes, not {len(statement.value)}"
        )
    if not 0.0 < statement.expires_s - statement.issued_s <= HORIZON_S:
        raise LocalProtocolError(f"a record expires within {HORIZON_S:.0f} s after it was issued")
    signature = signer.sign(_signed_bytes(digest, statement))
    return _pack(encode(_Record(statement=statement, signature=signature)))


def open_record_untrusted(
    raw: bytes, *, digest: bytes, owner: bytes, now_s: float, verify: VerifySignature
) -> Statement:
    """Check a record found under a key's digest and an owner's sub-key. Raises RecordRefusedError only.

    Args:
      digest: 20 bytes, `key_digest` of the key it was found under.
      owner: the sub-key it was found under, as raw bytes that may not be a PeerID at all.
      now_s: unix seconds by our clock.
    """
    if len(raw) > RECORD_BYTES_MAX:
        raise RecordRefusedError(
            Refusal.TOO_LARGE, f"a record of {len(raw)} bytes; at most {RECORD_BYTES_MAX}"
        )
    try:
        record = decode(_Record, unpack_untrusted(raw))
    except (RemoteProtocolError, SchemaError) as error:
        raise RecordRefusedError(Refusal.MALFORMED, "not a DHT record") from error
    statement = record.statement
    _check_bounds(statement, owner, now_s)
    if not verify(statement.owner, _signed_bytes(digest, statement), record.signature):
        raise RecordRefusedError(
            Refusal.FORGED, "a record that its owner did not sign for this key"
        )
    return statement


def is_of_now(statement: Statement, now_s: float) -> bool:
    """Tell whether a statement can be believed: it has not expired, and was not signed in the future."""
    return statement.expires_s > now_s and statement.issued_s <= now_s + SKEW_S_MAX


def live_records(statements: Iterable[Statement], now_s: float) -> Sequence[DirectoryRecord]:
    """Return each owner's newest statement, unless it is a tombstone or has expired."""
    newest: dict[PeerID, Statement] = {}
    for statement in statements:
        known = newest.get(statement.owner)
        if known is None or statement.supersedes(known):
            newest[statement.owner] = statement
    return [
        DirectoryRecord(statement.owner, statement.value, statement.expires_s, statement.issued_s)
        for _, statement in sorted(newest.items())
        if statement.value is not None and statement.expires_s > now_s
    ]


class Author:
    """Writes one peer's records, so that each later one wins everywhere. One per node."""

    def __init__(self, signer: Signer) -> None:
        self._signer = signer
        self._last: dict[str, Statement] = {}

    def announce(
        self, key: str, value: bytes, *, now_s: float, lifetime_s: float
    ) -> tuple[Statement, bytes]:
        """Return the statement and its record. Raises LocalProtocolError on a bad value size or lifetime."""
        if not 0.0 < lifetime_s <= LIFETIME_S_MAX:
            raise LocalProtocolError(
                f"a record lives up to {LIFETIME_S_MAX:.0f} s, not {lifetime_s}"
            )
        return self._state(key, value, now_s, expires_s=now_s + lifetime_s)

    def withdraw(self, key: str, *, now_s: float) -> tuple[Statement, bytes] | None:
        """Return a tombstone, or None if no record of ours can still be listed under the key."""
        self._forget_unbelievable(now_s)
        last = self._last.get(key)
        if last is None or last.value is None:
            return None
        return self._state(key, None, now_s, expires_s=last.expires_s)

    def _state(
        self, key: str, value: bytes | None, now_s: float, *, expires_s: float
    ) -> tuple[Statement, bytes]:
        self._forget_unbelievable(now_s)
        # In milliseconds, so that a restarted node continues above its earlier sequence numbers.
        sequence = int(now_s * 1000)
        last = self._last.get(key)
        if last is not None:
            sequence = max(sequence, last.sequence + 1)
            expires_s = max(expires_s, last.expires_s + _STEP_S)
        expires_s = min(expires_s, now_s + HORIZON_S - _STEP_S)
        statement = Statement(
            owner=self._signer.peer_id,
            value=value,
            issued_s=now_s,
            expires_s=expires_s,
            sequence=sequence,
        )
        raw = seal(self._signer, key_digest(key), statement)
        self._last[key] = statement
        return statement, raw

    def _forget_unbelievable(self, now_s: float) -> None:
        """Forget records that no peer can hold: expired ones, and those signed while our clock was ahead.

        Superseding the latter would continue their sequence numbers, and a restarted node starts below them.
        """
        self._last = {
            key: statement for key, statement in self._last.items() if is_of_now(statement, now_s)
        }


def _check_bounds(statement: Statement, owner: bytes, now_s: float) -> None:
    """Run the cheap checks on a statement."""
    if statement.value is not None and len(statement.value) > VALUE_BYTES_MAX:
        raise RecordRefusedError(Refusal.TOO_LARGE, f"a value of {len(statement.value)} bytes")
    if statement.owner != owner:
        raise RecordRefusedError(Refusal.FOREIGN, "a record stored under another peer's sub-key")
    if statement.expires_s <= statement.issued_s:
        raise RecordRefusedError(Refusal.MALFORMED, "a record that expires before it is issued")
    if statement.expires_s <= now_s:
        raise RecordRefusedError(Refusal.EXPIRED, "a record that has expired")
    lifetime_s = statement.expires_s - statement.issued_s
    if lifetime_s > HORIZON_S or statement.issued_s > now_s + SKEW_S_MAX:
        raise RecordRefusedError(
            Refusal.TOO_FAR, f"a record that expires more than {HORIZON_S:.0f} s ahead"
        )


def _signed_bytes(digest: bytes, statement: Statement) -> bytes:
    """What the signature covers: protocol and version, key, and every field, in one unambiguous encoding."""
    return _pack([_CONTEXT, digest, encode(statement)])


def _pack(data: Any) -> bytes:
    return bytes(msgpack.packb(data))
