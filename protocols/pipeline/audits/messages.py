"""The messages of the `audits` and `traces` services."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final, Literal, TypeAlias, get_args

import msgpack

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.copies.messages import Stage
from murmura.protocols.pipeline.grants import Signature
from murmura.protocols.pipeline.view import Digest, Index
from murmura.protocols.schema import Natural, Size, encode
from murmura.protocols.wire.untrusted import Tagged

FINDINGS_MAX: Final = 256
JOBS_MAX: Final = 2048
_DOMAIN: Final = "murmura stage trace"

Obstacle: TypeAlias = Literal[
    "no-auditor",
    "same-machine",
    "no-memory",
    "no-weights",
    "downloading",
    "no-copy",
    "no-trace",
    "mismatch",
    "unclear",
]
"""Why an audit has no verdict. `swarm.pipeline.audits.report` explains each."""
Outcome: TypeAlias = Literal["passed", "failed", "contradicted", "confirmed", "dismissed", Obstacle]
"""What a member says about a host's work.

| Outcome | Meaning |
|---|---|
| passed, failed | The sender has recomputed a trace that the host has signed. |
| contradicted | The host's traces keep differing from the tensors that it exchanged with the sender. |
| confirmed | The sender has suspended the host. |
| dismissed | The sender's operator has dismissed the accusation. |
"""
Slot: TypeAlias = Literal["input", "output", "feedback", "gradient", "sample"]
"""The tensors of a trace. `feedback` is the output's gradient or the targets, `gradient` is that of
the input, and `sample` has some elements of the parameters' gradient."""
SLOTS: Final[tuple[Slot, ...]] = get_args(Slot)


@dataclass(frozen=True, slots=True, order=True)
class Subject:
    """One host's work on one step."""

    term: Natural
    step: Index
    """The step of the state that it computed with. The work belongs to the next one."""
    stage: Stage
    host: PeerID


@dataclass(frozen=True, slots=True)
class Finding:
    subject: Subject
    outcome: Outcome
    audited_step: Index
    """The stage's last audited state, to which the run returns if the host is faulty."""


@dataclass(frozen=True, slots=True)
class Job:
    subject: Subject
    auditor: PeerID


@dataclass(frozen=True, slots=True)
class StageAudit:
    step: Index
    """The last state whose hosts have passed an audit, or the initial one."""
    obstacle: Obstacle | None = None
    misses: Natural = 0
    """The audits without a verdict since then."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FindingsReport:
    """A cast to all members, after each change and periodically. Non-members ask for it."""

    term: Natural
    findings: Annotated[tuple[Finding, ...], Size(0, FINDINGS_MAX)] = ()
    stages: Annotated[tuple[StageAudit, ...], Size(0, 1024)] = ()
    """This and the following fields count only from the leader."""
    jobs: Annotated[tuple[Job, ...], Size(0, JOBS_MAX)] = ()
    settled: bool = False
    """The last step is committed, and no audit can undo it any more."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trace:
    """A host's signed statement of what it received and returned for one microbatch."""

    subject: Subject
    microbatch: Natural
    length: Natural
    """As in `WorkCall`."""
    roots: Annotated[tuple[Digest, ...], Size(0, 2)]
    """The host's copies of the state, so that no other replica's can be held against it."""
    digests: Annotated[tuple[Digest, ...], Size(len(SLOTS), len(SLOTS))]
    signature: Signature = b""

    def digest(self, slot: Slot) -> bytes:
        return self.digests[SLOTS.index(slot)]

    def statement(self, origin: bytes) -> bytes:
        """Return the bytes that the host signs. `origin` is the digest of the run's origin."""
        return bytes(msgpack.packb((_DOMAIN, origin, encode(self) | {"signature": b""})))


@dataclass(frozen=True, slots=True)
class TraceWanted:
    """A call that returns a trace. An accuser returns its evidence, whatever the microbatch."""

    subject: Subject
    microbatch: Natural


@dataclass(frozen=True, slots=True)
class TensorWanted:
    """A call that returns one tensor of a trace, in its wire encoding."""

    subject: Subject
    microbatch: Natural
    slot: Slot


TraceCall: TypeAlias = TraceWanted | TensorWanted
TRACE_CALLS: Final = Tagged[TraceCall]("trace call", {"trace": TraceWanted, "tensor": TensorWanted})
