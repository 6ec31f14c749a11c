"""The plan of one round of an adaptive run, and the reports from which it is derived.

The plan is part of the outer state: members derive it, and everybody else fetches it.
"""

from __future__ import annotations

import functools
import hashlib
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final, TypeAlias, TypeVar

import msgpack

from murmura.protocols.averaging.messages import MEMBERS_MAX
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Range, Size, encode_for_peers
from murmura.protocols.verification.probation import NAME_BYTES
from murmura.protocols.wire.untrusted import decode_untrusted

PLAN_BYTES: Final = 16 * 1024
SECONDS_MAX: Final = 1e6
STRETCH_MAX: Final = 64
TRIAL_ROUNDS: Final = 2
"""A new member has measured its steps and its link after this many rounds."""
BOOST_MAX: Final = 1024.0
CONFIRMED_MAX: Final = 8
"""As many names as fit into a note, beside the rest of a report."""
Seconds: TypeAlias = Annotated[float, Range(0.0, SECONDS_MAX)]
Count: TypeAlias = Annotated[int, Range(0, 1 << 56)]
Name: TypeAlias = Annotated[bytes, Size(NAME_BYTES, NAME_BYTES)]


@functools.lru_cache(maxsize=1024)
def member_name(peer: PeerID) -> bytes:
    """Return the short hash that stands for a peer in an outer state."""
    return hashlib.blake2b(b"murmura member" + peer, digest_size=NAME_BYTES).digest()


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkReport:
    """What a peer states when it joins a round. Times are 0 until they have been measured."""

    ADDED: ClassVar[tuple[str, ...]] = ("confirmed",)

    samples: Count = 0
    """The work in its outer gradient."""
    backlog: Count = 0
    """Samples that are assigned to it and not trained yet."""
    sample_s: Seconds = 0.0
    overhead_s: Seconds = 0.0
    """A step on n samples takes `overhead_s + n * sample_s`."""
    link_s: Seconds = 0.0
    """The recent time from joining a round to its result."""
    best_link_s: Seconds = 0.0
    """The shortest such time, without waits for slower links. It is long only if its own is slow."""
    joining: bool = False
    """Some peer is still downloading the state."""
    confirmed: Annotated[tuple[Name, ...], Size(0, CONFIRMED_MAX)] = ()
    """The members that have passed its spot checks, and its votes on seats (`adaptive.seating`)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """One member's part of a round."""

    ADDED: ClassVar[tuple[str, ...]] = ("boost",)

    name: Name
    batch: Annotated[int, Range(1, 1 << 24)]
    target: Count
    """Samples to train before averaging."""
    start: Count
    count: Count
    """Its new samples, as positions in the run's order. Those beyond the target fill the overlap."""
    backlog: Count = 0
    sample_s: Seconds = 0.0
    """The measured cost that the plan accepts."""
    age: Annotated[int, Range(0, TRIAL_ROUNDS)] = 0
    """Its earlier rounds as a member, counted up to `TRIAL_ROUNDS`."""
    boost: Annotated[float, Range(1.0, BOOST_MAX)] = 1.0
    """The factor by which spot checks have raised its accepted speed."""


@dataclass(frozen=True, slots=True)
class Standby:
    """A peer that would slow the run down, and the step at which it may try again."""

    name: Name
    until: Count


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    version: Count
    """The run's step at the end of this round."""
    done: Count
    """Samples that have been trained and averaged."""
    cursor: Count
    """The first position that is not assigned yet."""
    shares: Annotated[tuple[Share, ...], Size(0, MEMBERS_MAX)] = ()
    """In order of seniority. Empty in the first round, which everybody present shares."""
    standby: Annotated[tuple[Standby, ...], Size(0, MEMBERS_MAX)] = ()
    lr_scale: Annotated[float, Range(0.0, 100.0)] = 1.0
    round_s: Seconds = 0.0
    step_s: Seconds = 0.0
    """The expected time of the round, and of the slowest member's step."""
    stretch: Annotated[int, Range(1, STRETCH_MAX)] = 1
    """The round is this many times longer than the best, so that a joining peer can catch up."""

    def share_of(self, name: bytes) -> Share | None:
        return next((share for share in self.shares if share.name == name), None)


@dataclass(frozen=True, slots=True)
class OuterRates:
    rate: Annotated[float, Range(0.0, 10.0)]
    momentum: Annotated[float, Range(0.0, 0.999)]


T = TypeVar("T", Plan, WorkReport)


def to_bytes(value: Plan | WorkReport) -> bytes:
    return bytes(msgpack.packb(encode_for_peers(value)))


def from_bytes_untrusted(shape: type[T], raw: bytes) -> T:
    """Raises RemoteProtocolError."""
    return decode_untrusted(shape, unpack_untrusted(raw))


def report_of(note: bytes, *, spot_checks: bool = True) -> WorkReport:
    """A malformed report counts as empty at every member. Its relay may be the one to blame.

    A run without spot checks may have earlier releases, for which `confirmed` is malformed.
    """
    try:
        plain = unpack_untrusted(note)
        report = decode_untrusted(WorkReport, plain)
    except RemoteProtocolError:
        return WorkReport()
    return report if spot_checks or "confirmed" not in plain else WorkReport()
