"""The messages of the `copies` service."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Final, Literal, TypeAlias

import msgpack

from murmura.protocols.ids import PeerID
from murmura.protocols.learning.validation import Validation
from murmura.protocols.pipeline.grants import Signature, Verify
from murmura.protocols.pipeline.view import Digest, Index, Record
from murmura.protocols.schema import Natural, Range, Size, encode, encode_for_peers
from murmura.protocols.wire.untrusted import Tagged

COPIES_SERVICE: Final = "copies"
COPIES_MAX: Final = 256
"""The limit on one inventory."""
SECONDS_MAX: Final = 1e12
_DOMAIN: Final = "murmura stage copy"

Stage = Annotated[int, Range(0, 1023)]
Seconds = Annotated[float, Range(0.0, SECONDS_MAX)]
Form: TypeAlias = Literal["exact", "compact", "best"]
"""A checkpoint; the parameters with a summary of the optimizer; or the best model's parameters."""


@dataclass(frozen=True, slots=True, order=True)
class Round:
    """A committed step whose state is copied."""

    term: Natural
    step: Index
    lineage: Digest
    """The digest of the record that committed it."""

    @classmethod
    def of(cls, record: Record) -> Round:
        return cls(record.epoch, record.step, record.digest())


@dataclass(frozen=True, slots=True, order=True)
class Copy:
    """One file with the state of one stage."""

    round: Round
    stage: Stage
    form: Form
    root: Digest
    """The file's SHA-256."""
    byte_count: Natural


@dataclass(frozen=True, slots=True, kw_only=True)
class Certificate:
    """A host's signed statement that a copy is its state, so that any member can pass the copy on."""

    copy: Copy
    record: Record
    """The record that committed the step. It shows that the author hosted the stage."""
    author: PeerID
    made_unix_s: Seconds
    step_s: Seconds = 0.0
    """The duration of a step at that time; 0 if it was unknown."""
    validation: Validation | None = None
    """The step and loss of a best model."""
    signature: Signature = b""

    def statement(self, origin: bytes) -> bytes:
        """Return the bytes that the author signs. `origin` is the digest of the run's origin."""
        return bytes(msgpack.packb((_DOMAIN, origin, encode(self) | {"signature": b""})))

    def problem(self, origin: bytes, verify: Verify) -> str | None:
        """Return why the certificate is invalid, or None."""
        if not self.record.commits_step or Round.of(self.record) != self.copy.round:
            return "its record is not that of its step"
        host = self.record.view.find(self.author)
        if host is None or host.stage != self.copy.stage:
            return "its author did not host the stage"
        if (self.validation is not None) != (self.copy.form == "best"):
            return "only a best model has a validation loss"
        if not verify(self.author, self.statement(origin), self.signature):
            return "its signature is wrong"
        return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Inventory:
    """A cast to all members, after each change and periodically: what the sender holds and does."""

    copies: Annotated[tuple[Copy, ...], Size(0, COPIES_MAX)] = ()
    built: Stage | None = None
    """The stage that the sender could host at once, given its state."""
    synced: bool = False
    """It has the current state of that stage."""
    busy: bool = False
    """It is writing or downloading a copy, or taking over pretrained weights."""
    leaving: bool = False
    handover: Copy | None = None
    """The last state of a leaving sender, which the others download at once."""
    for_good: bool = False
    """It also waits until staying members have all of its pretrained weights."""
    weights: Annotated[tuple[Stage, ...], Size(0, 1024)] = ()
    """The stages whose pretrained weights the sender, or the Hub, can supply."""
    forced: bool = False
    """Its operator has ended the wait for missing hosts."""
    next_step: Index = 0
    """From the leader: the step of the newest round, which may lie ahead."""
    wait_s: Seconds | None = None
    """From the leader: the remaining wait for missing hosts, roughly."""


@dataclass(frozen=True, slots=True)
class CertificateWanted:
    """A call that returns a copy's certificate."""

    copy: Copy


@dataclass(frozen=True, slots=True)
class PieceWanted:
    """A call that returns the next bytes of a copy. The sender decides how many, and when."""

    ADDED: ClassVar[tuple[str, ...]] = ("compressed",)

    copy: Copy
    offset: Natural
    compressed: bool = False


CopyMessage: TypeAlias = Inventory | CertificateWanted | PieceWanted

_CODEC: Final = Tagged[CopyMessage](
    "copy message",
    {"inventory": Inventory, "certificate": CertificateWanted, "piece": PieceWanted},
    encode_for_peers,
)
encode_copy_message = _CODEC.encode
decode_copy_message_untrusted = _CODEC.decode_untrusted
