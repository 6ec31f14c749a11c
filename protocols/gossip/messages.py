"""Messages of a gossip run. All are small; tensors travel in the body of a call.

| service | request, body | reply, body |
|---|---|---|
| `gossip` | Push, the part's parameters as one flat tensor | PushAnswer |
| `gossip` | ReferenceWanted | ReferenceHeld, or a PushAnswer that refuses the push |
| `gossip` | Difference, the encoded blocks as one uint8 tensor | PushAnswer |
| `gossip` | OfferWanted | ModelOffer (the bytes are then fetched as a snapshot, by their root) |
| `gossip` (cast) | Leaving, MemberProgress | |

Tags are part of the wire format: a new message gets a new tag, and a tag never changes its meaning.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final, Literal, TypeAlias

import msgpack

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.schema import Natural, Range, Size
from murmura.protocols.wire.formats import tagged
from murmura.protocols.wire.untrusted import Tagged

Digest = Annotated[bytes, Size(32, 32)]
NAME_BYTES: Final = 8
PARTS_MAX: Final = 100
PartIndex = Annotated[int, Range(0, PARTS_MAX - 1)]

Verdict: TypeAlias = Literal[
    "taken",
    "unknown",  # we have not found the sender in the DHT (yet)
    "no-neighbour",  # we have, but our graph has no such edge
    "old",  # we already had this or a later sequence number, or the sender is catching up
    "non-finite",
    "too-often",  # the sender pushes faster than its models can be used
    "finished",  # we have trained all our batches
    "draining",
    "bad",  # another layout or part than the run's: the sender is to blame
]


@dataclass(frozen=True, slots=True)
class Push:
    """A part of the sender's model. The stream's handshake has already identified the run."""

    epoch: Natural
    """Increases when the sender's model is replaced: at a start, a fetch or a rollback."""
    sequence: Natural
    """The snapshot's number, which only increases."""
    part: PartIndex
    layout: Digest
    """Hash of the model's tensor names, shapes and dtypes, and of their split into parts."""
    trained: Natural
    """Batches that this model was trained on."""
    averages: Natural

    @property
    def age(self) -> tuple[int, int]:
        """Sort key for one sender's models: larger is newer."""
        return self.epoch, self.sequence


@dataclass(frozen=True, slots=True)
class PushAnswer:
    """The outcome of a push."""

    verdict: Verdict


@dataclass(frozen=True, slots=True)
class ReferenceWanted:
    """Announces a compressed push."""

    push: Push


@dataclass(frozen=True, slots=True)
class ReferenceHeld:
    """Names the receiver's copy of that part of the sender's model; empty if it has none."""

    name: Annotated[bytes, Size(0, NAME_BYTES)]


@dataclass(frozen=True, slots=True)
class SelfTest:
    """What the sender has found about its own training. It exposes faults, but not lies.

    None means untested.
    """

    learns: bool | None = None
    """With different data: its updates suit its data, and its labels follow from its text. Our data
    alone cannot tell a very different language from random labels.
    """
    gain: float | None = None
    """With a recipe: how much a step lowers the loss of its own batch, per unit of learning rate.
    A member whose steps are useless still has a sound model, which it gets from the others.
    """


UNTESTED: Final = SelfTest()


@dataclass(frozen=True, slots=True)
class Difference:
    """A compressed push."""

    push: Push
    base: Annotated[bytes, Size(0, NAME_BYTES)]
    """The reference to add the body to; empty if the body is the whole part."""
    name: Annotated[bytes, Size(NAME_BYTES, NAME_BYTES)]
    """A random name for the result, which is the next reference."""
    self_test: SelfTest = UNTESTED


@dataclass(frozen=True, slots=True)
class OfferWanted:
    """Joiner -> neighbour: requests a model to start from."""


@dataclass(frozen=True, slots=True)
class ModelOffer:
    """A model to start from."""

    epoch: Natural
    sequence: Natural
    layout: Digest
    trained: Natural
    averages: Natural
    """0 also when the peer has no model yet."""
    root: Annotated[bytes, Size(0, 32)]
    """Hash of the snapshot's manifest; empty if there is nothing to fetch."""
    signature: Annotated[bytes, Size(0, 64)]
    """This peer's Ed25519 signature of `signed_bytes`, which makes a bad model attributable."""


@dataclass(frozen=True, slots=True)
class Leaving:
    """Peer -> neighbours: I am leaving, so choose another neighbour."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberProgress:
    """A member's progress, in a run with `one_model`. Each replaces the last, so any may be lost."""

    epoch: Natural
    """Increases with each start of the sender."""
    sequence: Natural
    total: Natural
    position: Natural
    """How much of `total` is done: the team's samples with a recipe, otherwise the sender's steps."""
    samples: Natural
    """The sender's share of the divided work in this epoch."""
    chunks: Annotated[tuple[Natural, ...], Size(0, 2)]
    """The chunk of the data that it reads, and the one that it has reserved."""
    root: Annotated[bytes, Size(0, 32)]
    """Hash of its final model; empty until it has one."""
    settled: bool
    confirmed: bool


Message: TypeAlias = (
    Push
    | PushAnswer
    | ReferenceWanted
    | ReferenceHeld
    | Difference
    | OfferWanted
    | ModelOffer
    | Leaving
    | MemberProgress
)
_TAGS: Final[dict[str, type[Message]]] = {
    "push": Push,
    "answer": PushAnswer,
    "reference-wanted": ReferenceWanted,
    "reference": ReferenceHeld,
    "difference": Difference,
    "offer-wanted": OfferWanted,
    "offer": ModelOffer,
    "leaving": Leaving,
    "report": MemberProgress,
}
_CODEC: Final = Tagged[Message]("gossip message", _TAGS)
MESSAGES: Final = tagged(_CODEC)
encode_message = _CODEC.encode
decode_message_untrusted = _CODEC.decode_untrusted


def signed_bytes(run: RunID, peer: PeerID, offer: ModelOffer) -> bytes:
    """Return what the signature of an offer covers: all other fields, the run and the sender."""
    fields = [offer.epoch, offer.sequence, offer.layout, offer.trained, offer.averages, offer.root]
    return bytes(msgpack.packb(["murmura gossip model", bytes(run), bytes(peer), *fields]))
