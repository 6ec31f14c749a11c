"""Request, response and error types of calls."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import trio

from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.wire.replies import ErrorCode, ErrorReply, Hello


@dataclass(frozen=True, slots=True)
class WireTensor:
    """One tensor as bytes; swarm.runtime.tensors turns it into a torch tensor and back without a copy."""

    spec: TensorSpec
    data: memoryview
    """C order, little-endian, format "B", `spec.byte_count` long. Writable and owned by the receiver."""


@dataclass(frozen=True, slots=True)
class Incoming:
    """A request or cast, as a Service passes it to its `answer` handler."""

    peer: PeerID
    hello: Hello
    message: Any
    """Plain data, still to be checked by `schema.decode`."""
    tensors: tuple[WireTensor, ...] = ()
    timeout: trio.CancelScope = field(default_factory=trio.CancelScope, compare=False, repr=False)
    """Limits the time for the answer. A handler whose work grows with the model may extend it."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The response to a call."""

    message: Any = None
    """Plain data (`schema.encode` of a dataclass); on the caller's side still to be checked."""
    tensors: Sequence[WireTensor] = ()


class Refusal(Exception):
    """Raised by a handler to refuse a request. The caller receives a CallError."""

    def __init__(self, code: ErrorCode, reason: str, retry_after_s: float | None = None) -> None:
        super().__init__(f"{code}: {reason}")
        self.reply = ErrorReply(code=code, reason=reason[:500], retry_after_s=retry_after_s)


class CallError(Exception):
    """The peer refused or failed the request. `reason` is its human-readable text, never parsed."""

    def __init__(
        self, peer: PeerID, code: ErrorCode, reason: str, retry_after_s: float | None = None
    ) -> None:
        # Escaped, since this message ends up in logs and the reason comes from the network.
        super().__init__(f"peer {peer.short} answered {code}: {reason!a}")
        self.peer = peer
        self.code: ErrorCode = code
        self.reason = reason
        self.retry_after_s = retry_after_s


class CallTimeoutError(Exception):
    """No response within the deadline. The request may or may not have been executed."""

    def __init__(self, peer: PeerID, service: str, deadline_s: float) -> None:
        super().__init__(f"peer {peer.short} did not answer on {service} within {deadline_s:.3g} s")
        self.peer = peer
        self.service = service
        self.deadline_s = deadline_s
