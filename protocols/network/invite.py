"""An invite: the one string a volunteer pastes to join a run.

    murmura1<base58 of: checksum (4 bytes), msgpack [run id, [address, ...], run key, relay pass if any]>

The digit is the format version. The checksum is the start of SHA-256 over prefix and payload: it catches
copying errors, but is not a signature. An invite to a private run contains its key, and is a secret.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID, RunID, base58_decode, base58_encode
from murmura.protocols.network.addresses import ADDRESS_BYTES_MAX, address_problem
from murmura.protocols.network.codes import CHECKSUM_BYTES, checksum_of, compacted
from murmura.protocols.network.codes import TEXT_MAX as TEXT_MAX
from murmura.protocols.network.relay_access import TOKEN_PREFIX, RelayPass
from murmura.protocols.network.reply_code import PREFIX as REPLY_PREFIX
from murmura.protocols.schema import SchemaError, decode, encode

PREFIX: Final = "murmura1"
_INVITE: Final = re.compile(
    rf"{PREFIX}[0-9A-Za-z]{{24}}(?:\w|(?:\s|\\[rn])+(?=[0-9A-Za-z]{{24}}))*"
)
"""Also matches one that is truncated, mistyped or wrapped."""
ADDRESSES_MAX: Final = 8
"""One is enough to join. Eight tolerate losing most of them, and still fit in a chat message."""
RUN_KEY_BYTES: Final = 32


class InviteError(ValueError):
    """An invalid invite. The message gives the reason but never the text, which may contain a key."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Invite:
    """A run's ID and the addresses of some of its members."""

    run: RunID
    addresses: tuple[str, ...] = ()
    """Multiaddresses that end in `/p2p/<PeerID>`, which authenticates the peer."""
    run_key: bytes = b""
    """32 bytes for a private run, empty for a public one."""
    relay: RelayPass | None = None
    """For the standalone relay at which the members meet."""

    def __post_init__(self) -> None:
        if len(self.addresses) > ADDRESSES_MAX:
            raise InviteError(
                f"an invite holds at most {ADDRESSES_MAX} addresses, not {len(self.addresses)}"
            )
        for address in self.addresses:
            check_address(address)
        if len(self.run_key) not in (0, RUN_KEY_BYTES):
            raise InviteError(f"a run key has {RUN_KEY_BYTES} bytes, not {len(self.run_key)}")

    @property
    def is_secret(self) -> bool:
        return bool(self.run_key)

    def to_text(self) -> str:
        """Return the invite as a string to share."""
        relay = [encode(self.relay)] if self.relay else []
        payload = msgpack.packb([bytes(self.run), list(self.addresses), self.run_key, *relay])
        return PREFIX + base58_encode(checksum_of(PREFIX, payload) + payload)

    def __repr__(self) -> str:
        """Leave the key out: reprs end up in logs."""
        return f"Invite(run={self.run.short}, addresses={len(self.addresses)}, secret={self.is_secret})"


def is_invite(text: str) -> bool:
    """Tell whether an argument is meant as an invite, rather than as a path or a name."""
    return _INVITE.match(compacted(text)) is not None


def without_invites(message: str) -> str:
    """People paste error messages in public, and an invite may contain a run's key."""
    return _INVITE.sub("INVITE", message)


def invite_from_text(text: str) -> Invite:
    """Parse an invite, ignoring surrounding quotes, spaces and line breaks. Raises InviteError."""
    compact = compacted(text)
    if compact.startswith(TOKEN_PREFIX):
        raise InviteError("this is a relay's token, for `murmura run --relay-token TOKEN`")
    if compact.startswith(REPLY_PREFIX):
        raise InviteError("this is a reply code, for `murmura connect CODE`")
    if not compact.startswith(PREFIX):
        if compact.startswith("murmura"):
            raise InviteError(
                f"this invite has another version; this node reads invites that start with {PREFIX}"
            )
        raise InviteError(
            f"an invite starts with {PREFIX}; copy the whole line that `murmura invite` prints"
        )
    if len(compact) > TEXT_MAX:
        raise InviteError(f"longer than the {TEXT_MAX} characters an invite can have")
    try:
        raw = base58_decode(compact.removeprefix(PREFIX))
    except ValueError as error:
        raise InviteError(f"{error}: it was mistyped, or something was pasted into it") from error
    checksum = raw[:CHECKSUM_BYTES]
    payload = raw[CHECKSUM_BYTES:]
    if checksum_of(PREFIX, payload) != checksum:
        raise InviteError(
            "the checksum does not match: the invite was truncated or mistyped; copy it again"
        )
    return _from_payload(payload)


def check_address(address: str) -> PeerID:
    """Return the PeerID a bootstrap address ends in. Raises InviteError when it has none."""
    if not address.startswith("/") or len(address.encode()) > ADDRESS_BYTES_MAX:
        raise InviteError("an address is a multiaddr like /ip4/203.0.113.7/tcp/4001/p2p/12D3Koo...")
    if not address.isprintable() or " " in address:
        raise InviteError("an address has no spaces or control characters")
    parts = address.split("/")
    if len(parts) < 5 or parts[-2] != "p2p":
        raise InviteError("an address must end in /p2p/<PeerID>, which authenticates the peer")
    try:
        return PeerID.from_text(parts[-1])
    except ValueError as error:
        raise InviteError(f"the address ends in an invalid PeerID: {error}") from error


def dial_problem(address: str) -> str | None:
    """Return why a user-supplied address cannot be dialled, or None if it looks valid."""
    try:
        check_address(address)
    except InviteError as error:
        return str(error)
    return address_problem(address)


def _from_payload(payload: bytes) -> Invite:
    """Validate the payload as untrusted input: a correct checksum says nothing about the content."""
    try:
        data = unpack_untrusted(payload)
    except RemoteProtocolError as error:
        raise InviteError("the invite's content is malformed") from error
    match data:
        case [bytes(run), [*addresses], bytes(run_key), *passes] if len(passes) <= 1 and all(
            isinstance(a, str) for a in addresses
        ):
            pass
        case _:
            raise InviteError("the invite's content is malformed")
    try:
        relay = decode(RelayPass, passes[0]) if passes else None
    except SchemaError as error:
        raise InviteError("the invite's content is malformed") from error
    try:
        return Invite(run=RunID(run), addresses=tuple(addresses), run_key=run_key, relay=relay)
    except InviteError:
        raise
    except ValueError as error:
        raise InviteError(str(error)) from error
