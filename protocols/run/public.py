"""The public `status` and `run` services. Specified in protocols/README.md.

A non-member learns only what is safe to publish: no other peers' addresses, no paths and no keys.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Final

from murmura.protocols.ids import RunID
from murmura.protocols.member.contributions.report import ContributionsReport
from murmura.protocols.run import RUN_BYTES_MAX
from murmura.protocols.schema import Natural, Range, Size
from murmura.protocols.wire.untrusted import decode_untrusted, decoder_of

STATUS_SERVICE: Final = "status"
RUN_SERVICE: Final = "run"
CONTRIBUTIONS_REQUEST: Final = {"contributions": True}
"""Asks the `status` service for a DetailedStatus."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PublicStatus:
    """The reply of the `status` service. For a private run, a requester without proof of the run key
    gets None in every field, which shows only that the node is up.
    """

    software: Annotated[str, Size(0, 64)] | None = None
    state: Annotated[str, Size(0, 32)] | None = None
    """A LifecycleState, as text because a later release may add states."""
    state_seconds: Annotated[float, Range(0.0)] | None = None
    run: RunID | None = None
    """Also None until the node knows its run."""
    run_name: Annotated[str, Size(0, 64)] | None = None
    mode: Annotated[str, Size(0, 32)] | None = None
    in_run: bool | None = None
    """The node is already in the run, so no other node should create it."""
    role: Annotated[str, Size(0, 64)] | None = None
    """What it does in the run: `stage 1`, `trains`."""
    step: Natural | None = None
    """Optimizer steps: the run's if peers share steps, otherwise the node's own."""
    peers: Natural | None = None
    time_s: Annotated[float, Range(0.0)] | None = None
    """The node's clock in Unix seconds, so that the requester can measure the skew."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DetailedStatus(PublicStatus):
    """Sent only on request, because earlier releases refuse unknown keys."""

    contributions: ContributionsReport


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRequest:
    """Asks the `run` service for the canonical bytes of the run the stream's Hello names."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunReply:
    """The run's canonical bytes. The requester verifies the hash before decoding them."""

    canonical: Annotated[bytes, Size(1, RUN_BYTES_MAX)]


def public_status_untrusted(message: Any) -> PublicStatus:
    """Decode a status reply. Raises RemoteProtocolError only."""
    detailed = isinstance(message, dict) and "contributions" in message
    return decode_untrusted(DetailedStatus if detailed else PublicStatus, message)


run_reply_untrusted = decoder_of(RunReply)
