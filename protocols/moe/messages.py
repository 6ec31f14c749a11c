"""Messages of the expert services, and the DHT records of hosts. All are small.

| service | request, body | reply, body |
|---|---|---|
| `expert` | Forward, x | Output, y |
| `expert` | Backward, x and grad_y | Stepped, grad_x |
| `expert` | Average, the replica's parameters (n,) | Averaged, the mean (n,) |
| `experts` | Keep | Kept (the keeper has fetched the snapshot by then) |
| `experts` | SnapshotWanted | Snapshots |
| `experts` | HandOver | Taken |
| `experts` | ReplicaWanted | Taken |
| `experts` | ReplicaOver | Alive |
| `experts` | Probe | Alive |

x, y and their gradients are (rows, width) in the expert's dtype. Tags are part of the wire format:
a new message gets a new tag, and a tag never changes its meaning.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Any, Final, TypeAlias

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.moe.uid import SIZE_MAX, UID_CHARACTERS_MAX, ExpertUID
from murmura.protocols.network.records import VALUE_BYTES_MAX
from murmura.protocols.schema import Natural, Range, Size
from murmura.protocols.wire.untrusted import Tagged, decode_untrusted

EXPERT_SERVICE: Final = "expert"
EXPERTS_SERVICE: Final = "experts"
STATED_MAX: Final = 256
"""Maximum coordinates that a host may list under one prefix, so that they fit in a DHT record."""
HOSTS_MAX: Final = 8
"""Former hosts of one expert that a node remembers."""
REPLICAS_STATED_MAX: Final = 64
"""Replicas that one host may name under one prefix."""
REPLICAS_MAX: Final = 4
"""Per expert."""

UIDText: TypeAlias = Annotated[str, Size(1, UID_CHARACTERS_MAX)]
Generation: TypeAlias = Annotated[int, Range(0, (1 << 53) - 1)]
"""Orders an expert's successive hosts (see `generation`); 0 if unknown."""
VERSION_MAX: Final = (1 << 53) - 1
Version: TypeAlias = Annotated[int, Range(0, VERSION_MAX)]
"""Optimizer steps. Resuming from the maximum still leaves room to count on within 64 bits."""


@dataclass(frozen=True, slots=True)
class Forward:
    """Apply the expert."""

    uid: UIDText
    epoch: Generation
    """The newest generation the caller knows, from which an older host learns that it was replaced."""


@dataclass(frozen=True, slots=True)
class Output:
    epoch: Generation
    version: Natural
    """The optimizer step count of the parameters that produced y."""


@dataclass(frozen=True, slots=True)
class Backward:
    """Return the gradient for x, and step."""

    uid: UIDText
    epoch: Generation
    version: Natural
    """The version of the Output that grad_y belongs to."""


@dataclass(frozen=True, slots=True)
class Stepped:
    epoch: Generation
    version: Natural


@dataclass(frozen=True, slots=True)
class Average:
    """Replica -> host: average these parameters with yours."""

    uid: UIDText
    epoch: Generation
    rows: Natural
    """Rows that the replica has trained on since its last average."""


@dataclass(frozen=True, slots=True)
class Averaged:
    epoch: Generation


@dataclass(frozen=True, slots=True)
class SnapshotOffer:
    """An expert's state, signed by its host. Any peer may forward it; the data is fetched by root."""

    uid: UIDText
    epoch: Generation
    version: Version
    root: Annotated[bytes, Size(32, 32)]
    """Hash of the snapshot's manifest."""
    host: PeerID
    """The signer, which hosted the expert in that generation."""
    signature: Annotated[bytes, Size(64, 64)]

    @property
    def age(self) -> tuple[int, int]:
        """Sort key for offers of one expert: larger is newer."""
        return self.epoch, self.version


@dataclass(frozen=True, slots=True)
class Keep:
    """Host -> keeper: fetch this from me and keep it."""

    offer: SnapshotOffer


@dataclass(frozen=True, slots=True)
class Kept:
    kept: bool


@dataclass(frozen=True, slots=True)
class SnapshotWanted:
    """Requests the newest snapshot that a node keeps of this expert."""

    uid: UIDText


@dataclass(frozen=True, slots=True)
class Seen:
    """A host that the DHT listed for the expert."""

    epoch: Generation
    host: PeerID


@dataclass(frozen=True, slots=True)
class Snapshots:
    """The newest snapshot, if any."""

    offer: SnapshotOffer | None
    hosts: Annotated[tuple[Seen, ...], Size(0, HOSTS_MAX)] = ()
    """The hosts that this node has observed, which vouches for the signers of others' offers."""


@dataclass(frozen=True, slots=True)
class HandOver:
    """Host -> successor: take this expert; I do not step it any more."""

    offer: SnapshotOffer


@dataclass(frozen=True, slots=True)
class Taken:
    taken: bool
    epoch: Generation = 0
    """The successor's generation; 0 for a replica or a refusal."""


@dataclass(frozen=True, slots=True)
class ReplicaWanted:
    """Host -> node with spare capacity: fetch this snapshot and serve the expert as a replica."""

    offer: SnapshotOffer


@dataclass(frozen=True, slots=True)
class ReplicaOver:
    """Host -> replica: you are released. Replica -> host: I have stopped."""

    uid: UIDText
    epoch: Generation


@dataclass(frozen=True, slots=True)
class Probe:
    """A liveness check."""


@dataclass(frozen=True, slots=True)
class Alive:
    pass


Message: TypeAlias = (
    Forward
    | Output
    | Backward
    | Stepped
    | Average
    | Averaged
    | Keep
    | Kept
    | SnapshotWanted
    | Snapshots
    | HandOver
    | Taken
    | ReplicaWanted
    | ReplicaOver
    | Probe
    | Alive
)
_TAGS: Final[dict[str, type[Message]]] = {
    "forward": Forward,
    "output": Output,
    "backward": Backward,
    "stepped": Stepped,
    "average": Average,
    "averaged": Averaged,
    "keep": Keep,
    "kept": Kept,
    "snapshot-wanted": SnapshotWanted,
    "snapshots": Snapshots,
    "hand-over": HandOver,
    "taken": Taken,
    "replica-wanted": ReplicaWanted,
    "replica-over": ReplicaOver,
    "probe": Probe,
    "alive": Alive,
}
_CODEC: Final = Tagged[Message]("expert message", _TAGS)
encode_message = _CODEC.encode
decode_message_untrusted = _CODEC.decode_untrusted


def uid_untrusted(text: str) -> ExpertUID:
    """Parse an expert's name that came from a peer. Raises RemoteProtocolError only."""
    try:
        return ExpertUID.from_text(text)
    except ValueError as error:
        raise RemoteProtocolError(f"invalid expert name: {error}") from error


def signed_bytes(run: RunID, offer: SnapshotOffer) -> bytes:
    """Return what the signature of an offer covers: the run and every field but itself."""
    fields = [offer.uid, offer.epoch, offer.version, offer.root, bytes(offer.host)]
    return bytes(msgpack.packb(["murmura expert snapshot", bytes(run), *fields]))


# --- what hosts state in the directory ---


@dataclass(frozen=True, slots=True)
class Stated:
    """One entry of a host's record under a prefix."""

    coordinate: int
    """The next coordinate, below which this host has a live expert."""
    epoch: int
    """The expert's generation if this is the last coordinate, else 0."""
    replicas: tuple[PeerID, ...] = ()
    """The expert's replicas, according to its host."""


def statement_bytes(stated: Iterable[Stated]) -> bytes:
    """Encode a DHT record: the first STATED_MAX coordinates, and as many replicas as fit."""
    lines = sorted(stated, key=lambda line: line.coordinate)[:STATED_MAX]
    experts = [(line.coordinate, line.epoch) for line in lines]
    named = [(line.coordinate, bytes(peer)) for line in lines for peer in line.replicas]
    named = named[:REPLICAS_STATED_MAX]
    while True:
        statement: dict[str, Any] = {"experts": experts}
        if named:
            statement |= {"of": [of for of, _ in named], "replicas": [peer for _, peer in named]}
        value = bytes(msgpack.packb(statement))
        if len(value) <= VALUE_BYTES_MAX:
            return value
        assert named, "coordinates alone always fit"
        named.pop()


@dataclass(frozen=True, slots=True)
class _Statement:
    experts: Annotated[
        tuple[Annotated[tuple[Generation, ...], Size(2, 2)], ...], Size(0, STATED_MAX)
    ]
    of: Annotated[tuple[Generation, ...], Size(0, REPLICAS_STATED_MAX)] = ()
    """The coordinate of each replica."""
    replicas: Annotated[tuple[PeerID, ...], Size(0, REPLICAS_STATED_MAX)] = ()


def statement_untrusted(value: bytes) -> tuple[Stated, ...]:
    """Decode the value of a DHT record. Raises RemoteProtocolError only."""
    statement = decode_untrusted(_Statement, unpack_untrusted(value), "expert announcement")
    if any(coordinate >= SIZE_MAX for coordinate, _ in statement.experts):
        raise RemoteProtocolError("invalid expert announcement: no grid is this large")
    named: dict[int, list[PeerID]] = {}
    for coordinate, peer in zip(statement.of, statement.replicas, strict=False):
        peers = named.setdefault(coordinate, [])
        if peer not in peers and len(peers) < REPLICAS_MAX:
            peers.append(peer)
    return tuple(
        Stated(coordinate, generation, tuple(named.get(coordinate, ())))
        for coordinate, generation in statement.experts
    )
