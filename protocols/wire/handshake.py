"""A stream's first frame: the protocol, the run and, for a private run, a proof of the run key.

Pure functions. What they check is specified in protocols/README.md, section "Handshake".
"""

from __future__ import annotations

import dataclasses
import hmac
import re
from typing import Any, Final

import msgpack

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.wire.replies import (
    SOFTWARE_VERSION,
    WIRE_VERSION,
    ErrorReply,
    Hello,
    Welcome,
)
from murmura.protocols.wire.untrusted import decode_untrusted, decoder_of

_PROOF_CONTEXT: Final = "murmura hello"
_OLDEST: Final = (0, 11)
"""The oldest release that can share a run with this one."""


def protocol_of(service: str) -> str:
    """Return the libp2p protocol ID of a service: `stage` is `/murmura/stage/1`."""
    return f"/murmura/{service}/{WIRE_VERSION}"


def prove_run_key(
    run_key: bytes, *, run: RunID, protocol: str, opener: PeerID, server: PeerID
) -> bytes:
    """Return the 32-byte HMAC-SHA256 that proves the opener holds the run key.

    It covers both PeerIDs and the protocol, so a server cannot replay it elsewhere. libp2p has already
    authenticated both ends, so a replay on the same pair and protocol gains nothing.
    """
    covered = msgpack.packb([_PROOF_CONTEXT, bytes(run), protocol, bytes(opener), bytes(server)])
    return hmac.digest(run_key, covered, "sha256")


def with_proof(
    hello: Hello, run_key: bytes | None, *, protocol: str, opener: PeerID, server: PeerID
) -> Hello:
    """Return the hello to send to one server on one protocol. Without a run key it is sent as it is."""
    if run_key is None or hello.run is None:
        return hello
    proof = prove_run_key(run_key, run=hello.run, protocol=protocol, opener=opener, server=server)
    return dataclasses.replace(hello, proof=proof)


def check_hello(
    hello: Hello,
    *,
    run: RunID,
    run_key: bytes | None,
    protocol: str,
    opener: PeerID,
    server: PeerID,
) -> ErrorReply | None:
    """Decide whether the opener may use a service of `run`. None accepts; otherwise the refusal to send."""
    if hello.run != run:
        theirs = "no run" if hello.run is None else f"run {hello.run.short}"
        ours = f"run {run.short}" if run_key is None else "a private run"
        return ErrorReply(code="wrong-run", reason=f"this node trains {ours}, not {theirs}")
    if run_key is None:
        return None
    expected = prove_run_key(run_key, run=run, protocol=protocol, opener=opener, server=server)
    if not hmac.compare_digest(expected, hello.proof):
        return ErrorReply(
            code="wrong-key", reason="this run is private: ask its members for a current invite"
        )
    return None


def check_release(software: str) -> ErrorReply | None:
    """Return the refusal for a peer whose release is too old. Text without a version is accepted."""
    found = re.match(r"([0-9]+)\.([0-9]+)\.[0-9]+", software)
    if found is None or (int(found[1]), int(found[2])) >= _OLDEST:
        return None
    reason = (
        f"Murmura {found[0]} cannot share a run with {SOFTWARE_VERSION}:"
        f" upgrade it to {_OLDEST[0]}.{_OLDEST[1]}.0 or later"
    )
    return ErrorReply(code="wrong-version", reason=reason)


def decode_hello_untrusted(message: Any) -> Hello | ErrorReply:
    """Decode the opener's first message. Another wire version or an old release is refused, not blamed.

    The version is checked first, since another version may have keys that this one does not know.
    """
    version = message.get("wire_version") if isinstance(message, dict) else None
    if type(version) is int and version != WIRE_VERSION:
        reason = (
            f"this node speaks wire version {WIRE_VERSION}, not {min(max(version, -1), 1 << 16)}"
        )
        return ErrorReply(code="wrong-version", reason=reason)
    hello = decode_untrusted(Hello, message)
    return check_release(hello.software) or hello


decode_welcome_untrusted = decoder_of(Welcome)
decode_error_reply_untrusted = decoder_of(ErrorReply)
