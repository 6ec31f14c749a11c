"""A reply code: the addresses of a joining node, which its user sends back to the inviter."""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Final

import msgpack

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.network.addresses import address_problem, host_of, is_public, port_of
from murmura.protocols.network.codes import CodeError, code_from_text, code_to_text
from murmura.protocols.schema import Size

PREFIX: Final = "murmura-reply1"
ADDRESSES_MAX: Final = 4
_PROOF_BYTES: Final = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplyCode:
    peer: PeerID
    addresses: Annotated[tuple[Annotated[str, Size(1, 256)], ...], Size(1, ADDRESSES_MAX)]
    """Without the /p2p/ part."""
    proof: Annotated[bytes, Size(_PROOF_BYTES, _PROOF_BYTES)]


def reply_code(peer: PeerID, addresses: Iterable[str], run: RunID, run_key: bytes | None) -> str:
    """Return the code for the first few of these addresses."""
    chosen = tuple(addresses)[:ADDRESSES_MAX]
    proof = _proof(peer, chosen, run, run_key)
    return code_to_text(PREFIX, ReplyCode(peer=peer, addresses=chosen, proof=proof))


def reply_from_text(text: str, run: RunID, run_key: bytes | None) -> ReplyCode:
    """Parse a code, and check that its author has this run's invite. Raises CodeError."""
    code = _decoded(text)
    if not hmac.compare_digest(code.proof, _proof(code.peer, code.addresses, run, run_key)):
        raise CodeError("it replies to the invite of another run")
    if any(address_problem(address) or "/p2p" in address for address in code.addresses):
        raise CodeError("it has an invalid address")
    return code


def is_whole(text: str) -> bool:
    try:
        _decoded(text)
    except CodeError:
        return False
    return True


def _decoded(text: str) -> ReplyCode:
    """People paste the words before a code with it."""
    return code_from_text(PREFIX, ReplyCode, text[max(0, text.find(PREFIX)) :])


def punch_targets(addresses: Iterable[str]) -> list[str]:
    """Return the QUIC addresses of these public hosts. A node uses one port for TCP and QUIC."""
    targets = (
        f"/ip{host.version}/{host}/udp/{port}/quic-v1"
        for address in addresses
        if not address_problem(address) and is_public(address)
        if (host := host_of(address)) and (port := port_of(address))
    )
    return list(dict.fromkeys(targets))[:ADDRESSES_MAX]


def _proof(peer: PeerID, addresses: tuple[str, ...], run: RunID, run_key: bytes | None) -> bytes:
    covered = msgpack.packb([PREFIX, bytes(run), bytes(peer), addresses])
    return hmac.digest(run_key or b"", covered, "sha256")[:_PROOF_BYTES]
