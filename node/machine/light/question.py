"""The status query, independent of the transport (py-libp2p or p2pd). No I/O; wall clock only.

question = Question(target, invite, opener=our PeerID)
send question.opening(), then feed question.receive() until it returns the response
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from murmura.node.errors import ConfigError, UnavailableError
from murmura.node.machine.host.clock import unix_s
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import (
    PREFIX_BYTES,
    FrameKind,
    Limits,
    decode_header_untrusted,
    decode_prefix_untrusted,
    encode_frame,
)
from murmura.protocols.ids import PeerID
from murmura.protocols.member.contributions.report import REPORT_BYTES_MAX, summarize
from murmura.protocols.network.invite import Invite, InviteError, check_address, invite_from_text
from murmura.protocols.run.public import (
    CONTRIBUTIONS_REQUEST,
    STATUS_SERVICE,
    DetailedStatus,
    PublicStatus,
    public_status_untrusted,
)
from murmura.protocols.schema import encode
from murmura.protocols.status.remote import RemoteDetails, RemoteStatus
from murmura.protocols.wire.handshake import (
    decode_error_reply_untrusted,
    decode_welcome_untrusted,
    protocol_of,
    with_proof,
)
from murmura.protocols.wire.replies import Hello

DEADLINE_S: Final = 10.0
"""Timeout of a whole query. A node across the world needs about 7 round trips, or 2 s."""
AT_ONCE: Final = 32
"""Queries in flight. Polling hundreds of nodes must not look like an attack to the local network."""
SCHEMA_VERSION: Final = 1
"""Version of the printed output. Keys are only ever added."""
PROTOCOL: Final = protocol_of(STATUS_SERVICE)
_LIMITS: Final = Limits(header_bytes_max=REPORT_BYTES_MAX, body_bytes_max=0, tensors_max=0)
PIECE_BYTES: Final = PREFIX_BYTES + _LIMITS.header_bytes_max
"""Enough for one read: no frame of an honest answer is longer."""

NOT_LIBP2P: Final = "the remote end is not a libp2p node with Noise and Yamux"
ANOTHER_PEER: Final = "another peer answers there: its ID does not match the address"
NO_STATUS: Final = "it responds, but does not serve a Murmura status"
HUNG_UP: Final = "it hung up before it answered"


@dataclass(frozen=True, slots=True)
class Target:
    """An address and the peer expected there."""

    host: str
    port: int
    peer: PeerID
    address: str
    """The multiaddr without its peer part."""

    @property
    def nobody(self) -> str:
        """The error message for a failed connection."""
        return f"no response from {self.host} port {self.port}"


def read_target(address: str) -> Target:
    """Parse /ip4|ip6|dns|dns4|dns6/HOST/tcp/PORT/p2p/PEERID. Raises ConfigError with a hint."""
    try:
        peer = check_address(address)
    except InviteError as error:
        raise ConfigError(str(error)) from error
    match address.split("/"):
        case ["", "ip4" | "ip6" | "dns" | "dns4" | "dns6", host, "tcp", port, "p2p", _] if (
            port.isdecimal() and 0 < int(port) < 65536
        ):
            return Target(host, int(port), peer, address.rpartition("/p2p/")[0])
    raise ConfigError(
        "the light client dials TCP addresses like /ip4/203.0.113.7/tcp/4001/p2p/12D3Koo... only",
        "a node prints all its addresses with `murmura id`",
    )


def read_invite(text: str) -> Invite:
    """Parse the value of --join. Raises ConfigError."""
    try:
        return invite_from_text(text)
    except InviteError as error:
        raise ConfigError(f"--join: {error}") from error


def report(status: PublicStatus, skew_s: float | None) -> RemoteStatus:
    """Return the report to print."""
    return {
        "schema_version": SCHEMA_VERSION,
        "software": status.software,
        "state": status.state,
        "state_seconds": status.state_seconds,
        "run": str(status.run) if status.run else None,
        "run_name": status.run_name,
        "mode": status.mode,
        "in_run": status.in_run,
        "role": status.role,
        "step": status.step,
        "peers": status.peers,
        **_details(status),
        "clock_skew_seconds": None if skew_s is None else round(skew_s, 3) + 0.0,
    }


def _details(status: PublicStatus) -> RemoteDetails:
    if not isinstance(status, DetailedStatus):
        return {}
    table = status.contributions
    return {"contributions": summarize(table.entries, table.unit), "name": table.name or None}


class Question:
    """Sends the hello and the request together, and reads both responses."""

    def __init__(self, target: Target, invite: Invite | None, *, opener: PeerID) -> None:
        """Args:
        invite: the invite to the node's run. Possession of its key is proven; it is never sent.
        opener: our PeerID as the node sees it. The proof is valid only for this peer.
        """
        self.server = target.peer
        self._hello = _hello(invite, opener=opener, server=target.peer)
        self._pending = bytearray()
        self._wanted = FrameKind.HELLO
        self._sent_s = 0.0

    def opening(self) -> bytes:
        """Return the bytes to send. The node's clock is compared with the round trip's midpoint."""
        self._sent_s = unix_s()
        return encode_frame(FrameKind.HELLO, encode(self._hello)) + encode_frame(
            FrameKind.REQUEST, CONTRIBUTIONS_REQUEST
        )

    def receive(self, piece: bytes) -> tuple[PublicStatus, float | None] | None:
        """Consume received bytes. Empty input means that the node closed the stream.

        Returns:
          the status and, if reported, the node's clock minus ours in seconds; None until complete.
        Raises:
          UnavailableError: the node refuses, disconnects or violates the protocol.
        """
        if not piece:
            raise UnavailableError(HUNG_UP)
        self._pending += piece
        try:
            while (message := self._next_message()) is not None:
                if self._wanted is FrameKind.REPLY:
                    return self._read(message[0])
                decode_welcome_untrusted(message[0])
                self._wanted = FrameKind.REPLY
        except RemoteProtocolError as error:
            raise UnavailableError(f"it violated the protocol: {error.reason}") from error
        return None

    def _next_message(self) -> tuple[Any] | None:
        """Pop one frame from the buffer and return its message, or None if it is incomplete."""
        if len(self._pending) < PREFIX_BYTES:
            return None
        prefix = decode_prefix_untrusted(bytes(self._pending[:PREFIX_BYTES]), _LIMITS)
        end = PREFIX_BYTES + prefix.header_bytes
        if len(self._pending) < end:
            return None
        raw = bytes(self._pending[PREFIX_BYTES:end])
        del self._pending[:end]
        header = decode_header_untrusted(raw, prefix, _LIMITS)
        if prefix.kind is FrameKind.ERROR:
            reply = decode_error_reply_untrusted(header.message)
            raise UnavailableError(f"it refuses ({reply.code}): {ascii(reply.reason)[1:-1]}")
        if prefix.kind is not self._wanted:
            raise RemoteProtocolError(
                f"a {prefix.kind.name} frame where a {self._wanted.name} was due"
            )
        return (header.message,)

    def _read(self, message: Any) -> tuple[PublicStatus, float | None]:
        answered_s = unix_s()
        try:
            status = public_status_untrusted(message)
        except RemoteProtocolError as error:
            raise UnavailableError(f"its answer cannot be read: {error.reason}") from error
        if status.time_s is None:
            return status, None
        return status, status.time_s - (self._sent_s + answered_s) / 2


def _hello(invite: Invite | None, *, opener: PeerID, server: PeerID) -> Hello:
    """Identify us as a visitor or as the holder of an invite to the run."""
    if invite is None:
        return Hello(role="visitor")
    return with_proof(
        Hello(run=invite.run, role="visitor"),
        invite.run_key or None,
        protocol=PROTOCOL,
        opener=opener,
        server=server,
    )
