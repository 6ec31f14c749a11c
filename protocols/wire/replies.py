"""Handshake messages and error replies."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final, Literal, TypeAlias

from murmura.protocols.ids import RunID
from murmura.protocols.schema import Range, Size
from murmura.protocols.version import __version__

SOFTWARE_VERSION: Final = __version__
WIRE_VERSION: Final = 1

ErrorCode: TypeAlias = Literal[
    "bad-request",  # the request broke the protocol; a retry will not help
    "busy",  # the queue is full; try later or elsewhere
    "draining",  # this node is leaving; go elsewhere
    "not-here",  # this node does not host that stage or expert
    "wrong-run",
    "wrong-version",
    "wrong-key",  # a private run, and the caller did not prove that it holds the run key
    "step-passed",  # the step is committed already
    "step-ahead",  # this node has not reached that step yet
    "overtaken",  # a newer attempt or lease of the same microbatch has been seen
    "diverged",  # the values are too large to continue; no peer is at fault
    "failed",  # this node's own fault
    "input-gone",  # the input is not where the caller says that it is
    "gradient-gone",  # nor is the gradient
]

Reason = Annotated[str, Size(0, 500)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """The first message from the opener of a stream."""

    wire_version: Annotated[int, Range(0, 65535)] = WIRE_VERSION
    software: Annotated[str, Size(0, 64)] = SOFTWARE_VERSION
    run: RunID | None = None
    """None for requests outside any run: the public status, or the list of runs."""
    role: Literal["member", "trainer", "visitor"] = "member"
    proof: Annotated[bytes, Size(0, 64)] = b""
    """HMAC-SHA256 of both PeerIDs, the run and the protocol under the run key; empty for a public run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Welcome:
    """Accepts a Hello. A refusal is an ErrorReply in an ERROR frame, after which the stream closes."""

    wire_version: Annotated[int, Range(0, 65535)] = WIRE_VERSION
    software: Annotated[str, Size(0, 64)] = SOFTWARE_VERSION


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorReply:
    """Why a request failed: a machine-readable code and a human-readable message."""

    code: ErrorCode
    reason: Reason
    retry_after_s: Annotated[float, Range(0.0, 3600.0)] | None = None
