"""The question how a node is, apart from what carries it: py-libp2p or p2pd. No clock but the wall's, no IO.

question = Question(target, invite, opener=our PeerID)
send question.opening(), then give question.receive() what comes, until it returns the answer
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from murmura.node.errors import ConfigError, UnavailableError
from murmura.node.host.clock import unix_s
from murmura.protocols.contributions.report import REPORT_BYTES_MAX, summarize
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import (
    PREFIX_BYTES,
    FrameKind,
    Limits,
    decode_header_untrusted,
    decode_prefix_untrusted,
    encode_frame,
)
from murmura.protocols.handshake import (
    decode_error_reply_untrusted,
    decode_welcome_untrusted,
    protocol_of,
    with_proof,
)
from murmura.protocols.ids import PeerID
from murmura.protocols.invite import Invite, InviteError, check_address, invite_from_text
from murmura.protocols.replies import Hello
from murmura.protocols.run.public import (
    CONTRIBUTIONS_REQUEST,
    STATUS_SERVICE,
    DetailedStatus,
    PublicStatus,
    public_status_untrusted,
)
from murmura.protocols.schema import encode

DEADLINE_S: Final = 10.0
"""For a whole question; a node on the other side of the world needs about 7 round trips, 2 s."""
AT_ONCE: Final = 32
"""Questions under way: a table of hundreds of nodes must not look like an attack on this machine's network."""
SCHEMA_VERSION: Final = 1
"""Of what is printed. Keys are only ever added."""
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
    """Where to connect and who must answer there."""

    host: str
    port: int
    peer: PeerID
    address: str
    """The whole multiaddr but for the peer."""

    @property
    def nobody(self) -> str:
        """What to say when no connection can be made."""
        return f"no response from {self.host} port {self.port}"


def read_target(address: str) -> Target:
    """Read /ip4|ip6|dns|dns4|dns6/HOST/tcp/PORT/p2p/PEERID. Raises ConfigError, saying what would be right."""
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
    """Read what --join was given. Raises ConfigError."""
    try:
        return invite_from_text(text)
    except InviteError as error:
        raise ConfigError(f"--join: {error}") from error


def report(status: PublicStatus, skew_s: float | None) -> dict[str, Any]:
    """Return what is printed."""
    facts = encode(status)
    del facts["time_s"]
    facts["run"] = str(status.run) if status.run else None
    if isinstance(status, DetailedStatus):
        table = status.contributions
        facts["name"] = table.name or None
        facts["contributions"] = summarize(table.entries, table.unit)
    skew = None if skew_s is None else round(skew_s, 3) + 0.0
    return {"schema_version": SCHEMA_VERSION, **facts, "clock_skew_seconds": skew}


class Question:
    """Says hello and asks in one go, and reads both answers."""

    def __init__(self, target: Target, invite: Invite | None, *, opener: PeerID) -> None:
        """
        Args:
          invite: to the node's run. Its key is proved, never sent.
          opener: who the node sees at the other end of the stream; the proof holds for no one else.
        """
        self.server = target.peer
        self._hello = _hello(invite, opener=opener, server=target.peer)
        self._pending = bytearray()
        self._wanted = FrameKind.HELLO
        self._sent_s = 0.0

    def opening(self) -> bytes:
        """Return all that is sent. The node's clock is compared with the middle between this and its answer."""
        self._sent_s = unix_s()
        return encode_frame(FrameKind.HELLO, encode(self._hello)) + encode_frame(
            FrameKind.REQUEST, CONTRIBUTIONS_REQUEST
        )

    def receive(self, piece: bytes) -> tuple[PublicStatus, float | None] | None:
        """Take what has come; nothing means that the node hung up.

        Returns:
          what the node says of itself, and its clock minus ours in seconds, if it says the time; None until all is here.
        Raises:
          UnavailableError: the node refuses, hangs up, or does not keep to the protocol.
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
        """Take one frame off what has come, and return its message; None when it is not all here."""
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
    """Say who we are: a visitor, or one that holds an invite to the run."""
    if invite is None:
        return Hello(role="visitor")
    return with_proof(
        Hello(run=invite.run, role="visitor"),
        invite.run_key or None,
        protocol=PROTOCOL,
        opener=opener,
        server=server,
    )
