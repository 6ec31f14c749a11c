"""Queries node status through a temporary p2pd. Uses sockets and threads, so any event loop works.

The caller starts p2pd (node.machine.light.short_p2pd) before importing this module. Each query uses one
connection to p2pd, which dials, opens a stream, and then becomes that stream.
"""

from __future__ import annotations

import math
import socket
import time
from contextlib import ExitStack, suppress
from typing import Final

from google.protobuf.message import DecodeError

from murmura.node.errors import NodeError, UnavailableError
from murmura.node.machine.light.question import (
    ANOTHER_PEER,
    DEADLINE_S,
    HUNG_UP,
    NO_STATUS,
    NOT_LIBP2P,
    PIECE_BYTES,
    PROTOCOL,
    Question,
    Target,
    report,
)
from murmura.node.machine.light.short_p2pd import ShortP2pd
from murmura.node.machine.p2pd.addresses import address_to_bytes
from murmura.node.machine.p2pd.control_pb2 import (
    ConnectRequest,
    DisconnectRequest,
    Request,
    Response,
    StreamOpenRequest,
)
from murmura.node.machine.p2pd.framing import MessageTooLongError, decode_length, encode_delimited
from murmura.protocols.ids import PeerID
from murmura.protocols.network.invite import Invite
from murmura.protocols.status.remote import RemoteStatus

START_S: Final = 60.0
"""p2pd's startup timeout. It takes 0.5 s, far more on a busy machine. An exit is detected at once."""
_POLL_S: Final = 0.005
_ANSWER_BYTES_MAX: Final = 1 << 16
"""Limit on p2pd's own responses. The longest is an error with a line per address."""


class HeldBackError(UnavailableError):
    """p2pd is backing off after a failed dial, although the address now accepts connections."""


class Questions:
    """Sends queries through one p2pd. Thread-safe."""

    def __init__(self, p2pd: ShortP2pd) -> None:
        """Wait until p2pd answers. Raises NodeError."""
        self._p2pd = p2pd
        end_s = time.monotonic() + START_S
        try:
            # Stays open until this process exits. p2pd exits when its last persistent connection closes.
            self._lasting = self._first_connection(end_s)
            with ExitStack() as undo:
                undo.callback(self.close)
                self._lasting.request(Request(type=Request.PERSISTENT_CONN_UPGRADE))
                with self._connect(end_s) as line:
                    self._peer = PeerID(line.request(Request(type=Request.IDENTIFY)).identify.id)
                undo.pop_all()
        except TimeoutError as error:
            raise NodeError(f"p2pd did not answer within {START_S:g} s") from error

    def ask(
        self, target: Target, invite: Invite | None, deadline_s: float = DEADLINE_S
    ) -> RemoteStatus:
        """Return a node's status as formatted by `node.machine.light.question.report`.

        Raises:
          UnavailableError: no response, the wrong peer, not a Murmura node, a refusal, or a timeout.
          NodeError: p2pd itself does not respond.
        """
        try:
            with self._connect(time.monotonic() + deadline_s) as line:
                self._dial(line, target)
                return _converse(line, Question(target, invite, opener=self._peer))
        except TimeoutError as error:
            raise UnavailableError(f"no answer within {deadline_s:g} s") from error

    def leave(self, peer: PeerID) -> None:
        """Disconnect from a node, which would otherwise count us as a peer."""
        with (
            suppress(NodeError, TimeoutError),
            self._connect(time.monotonic() + DEADLINE_S) as line,
        ):
            line.request(Request(type=Request.DISCONNECT, disconnect=DisconnectRequest(peer=peer)))

    def close(self) -> None:
        self._lasting.close()

    def _dial(self, line: _Line, target: Target) -> None:
        try:
            where = address_to_bytes(target.address)
        except ValueError as error:
            raise UnavailableError(target.nobody) from error
        connect = ConnectRequest(
            peer=target.peer,
            addrs=[where],
            timeout=math.ceil(line.left_s()) + 1,  # ours ends first
        )
        answer = line.request(Request(type=Request.CONNECT, connect=connect))
        if answer.type == Response.ERROR:
            raise _why_not(answer.error.msg, target, line.left_s())

    def _first_connection(self, end_s: float) -> _Line:
        while True:
            self._p2pd.check_running()
            with suppress(FileNotFoundError, ConnectionRefusedError):
                return _Line(str(self._p2pd.control_path), end_s)
            time.sleep(_POLL_S)

    def _connect(self, end_s: float) -> _Line:
        try:
            return _Line(str(self._p2pd.control_path), end_s)
        except TimeoutError:
            raise
        except OSError as error:
            raise _gone(error) from error


class _Line:
    """A connection to p2pd. All operations share the deadline `end_s` and raise TimeoutError."""

    def __init__(self, path: str, end_s: float) -> None:
        self._end_s = end_s
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            self._socket.settimeout(self.left_s())
            self._socket.connect(path)
        except BaseException:
            self._socket.close()
            raise

    def left_s(self) -> float:
        left_s = self._end_s - time.monotonic()
        if left_s <= 0:
            raise TimeoutError
        return left_s

    def send(self, data: bytes) -> None:
        self._socket.settimeout(self.left_s())
        self._socket.sendall(data)

    def receive(self, bytes_max: int) -> bytes:
        """Return the received bytes; empty at EOF."""
        self._socket.settimeout(self.left_s())
        return self._socket.recv(bytes_max)

    def request(self, request: Request) -> Response:
        """Send p2pd a request and read only its response, as a stream may follow. Raises NodeError."""
        try:
            self.send(encode_delimited(request))
            response = Response()
            response.ParseFromString(self._exactly(self._length()))
        except TimeoutError:
            raise
        except (OSError, EOFError, DecodeError, MessageTooLongError) as error:
            raise _gone(error) from error
        return response

    def _length(self) -> int:
        prefix = b""
        while (length := decode_length(prefix, _ANSWER_BYTES_MAX)) is None:
            prefix += self._exactly(1)
        return length

    def _exactly(self, count: int) -> bytes:
        taken = b""
        while len(taken) < count:
            piece = self.receive(count - len(taken))
            if not piece:
                raise EOFError("it hung up")
            taken += piece
        return taken

    def close(self) -> None:
        self._socket.close()

    def __enter__(self) -> _Line:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _converse(line: _Line, question: Question) -> RemoteStatus:
    stream = StreamOpenRequest(
        peer=question.server, proto=[PROTOCOL], timeout=math.ceil(line.left_s()) + 1
    )
    answer = line.request(Request(type=Request.STREAM_OPEN, stream_open=stream))
    if answer.type == Response.ERROR:
        raise UnavailableError(NO_STATUS)
    try:
        line.send(question.opening())
        while (told := question.receive(line.receive(PIECE_BYTES))) is None:
            pass
    except TimeoutError:
        raise
    except OSError as error:
        raise UnavailableError(HUNG_UP) from error
    return report(*told)


def _why_not(said: str, target: Target, left_s: float) -> UnavailableError:
    """Translate p2pd's dial error. This matches Go's messages, each of which has a test."""
    if "peer id mismatch" in said:
        return UnavailableError(ANOTHER_PEER)
    if "failed to negotiate" in said:
        return UnavailableError(NOT_LIBP2P)
    if "dial backoff" in said:
        with suppress(OSError), socket.create_connection((target.host, target.port), left_s):
            return HeldBackError(NOT_LIBP2P)
    return UnavailableError(target.nobody)


def _gone(error: Exception) -> NodeError:
    return NodeError(f"p2pd does not answer: {error}")
