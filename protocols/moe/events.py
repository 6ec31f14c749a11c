"""Events and effects of `protocols.moe.placement`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from murmura.protocols.core import DrainWanted, Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.messages import Seen, SnapshotOffer
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.moe.view import HostRecord

# --- events ---


@dataclass(frozen=True, slots=True)
class NodesSeen:
    """The other potential hosts according to the DHT: peer -> its total capacity in experts."""

    now_s: float
    capacities: Mapping[PeerID, int]


@dataclass(frozen=True, slots=True)
class HostRecordsSeen:
    """Other nodes' claims to all experts. Sent only after every prefix has been looked up."""

    now_s: float
    host_records: Mapping[ExpertUID, Sequence[HostRecord]]


@dataclass(frozen=True, slots=True)
class Suspected:
    """A call to this host failed."""

    now_s: float
    peer: PeerID


@dataclass(frozen=True, slots=True)
class FoundFalse:
    """This node alone has found that a host withholds its experts."""

    now_s: float
    peer: PeerID


@dataclass(frozen=True, slots=True)
class Excluded:
    """The members have learned that a host, which may be this node, returns wrong results."""

    now_s: float
    peer: PeerID
    until_s: float


@dataclass(frozen=True, slots=True)
class Probed:
    now_s: float
    peer: PeerID
    alive: bool


@dataclass(frozen=True, slots=True)
class NewerGeneration:
    """A caller reports a newer generation of an expert than the one we host."""

    now_s: float
    uid: ExpertUID
    epoch: int


@dataclass(frozen=True, slots=True)
class OffersFound:
    """The responses to a snapshot query, with verified signatures."""

    now_s: float
    uid: ExpertUID
    offers: tuple[tuple[PeerID, SnapshotOffer], ...]
    """(keeper, offer) pairs."""
    silent: tuple[PeerID, ...] = ()
    """Nodes that did not respond, and so may have a snapshot."""
    seen: tuple[tuple[PeerID, Seen], ...] = ()
    """The former hosts that each responding node reports."""


@dataclass(frozen=True, slots=True)
class Hosted:
    """The expert runs here now."""

    now_s: float
    uid: ExpertUID
    epoch: int


@dataclass(frozen=True, slots=True)
class HostFailed:
    """Fetching or building the expert failed."""

    now_s: float
    uid: ExpertUID


@dataclass(frozen=True, slots=True)
class SnapshotKept:
    """Reports how many of the chosen keepers have stored a snapshot."""

    now_s: float
    uid: ExpertUID
    keepers: int
    leaving: tuple[PeerID, ...] = ()
    """Keepers that refused because they are leaving."""


@dataclass(frozen=True, slots=True)
class HandOverOffered:
    """A host has frozen its expert and asks us to take it over. The signature is verified."""

    now_s: float
    peer: PeerID
    offer: SnapshotOffer
    uid: ExpertUID


@dataclass(frozen=True, slots=True)
class HandedOver:
    """The result of a handover. An unknown result counts as failure; generations resolve conflicts."""

    now_s: float
    uid: ExpertUID
    epoch: int
    """Our generation. A result for an earlier one is ignored if the expert has since returned to us."""
    taken: bool
    successor: int = 0
    """The new generation, as reported by the successor."""
    is_leaving: bool = False
    """The other node has refused because it is leaving."""


@dataclass(frozen=True, slots=True)
class GivenUp:
    """An operator accepts any snapshot of this missing expert, or else its initial weights."""

    now_s: float
    uid: ExpertUID


Event: TypeAlias = (
    Tick
    | NodesSeen
    | HostRecordsSeen
    | Suspected
    | FoundFalse
    | Excluded
    | Probed
    | NewerGeneration
    | OffersFound
    | Hosted
    | HostFailed
    | SnapshotKept
    | HandOverOffered
    | HandedOver
    | GivenUp
    | DrainWanted
)


# --- effects ---


@dataclass(frozen=True, slots=True)
class Create:
    """Build the expert with its initial weights and host it."""

    uid: ExpertUID
    epoch: int
    lost: bool
    """It had been trained, and no snapshot was found."""


@dataclass(frozen=True, slots=True)
class FindSnapshots:
    """Ask these nodes, and ourselves, for the newest snapshot."""

    uid: ExpertUID
    nodes: tuple[PeerID, ...]


@dataclass(frozen=True, slots=True)
class Adopt:
    """Host the expert from this snapshot: our local copy, or else the first keeper's that has it."""

    uid: ExpertUID
    epoch: int
    offer: SnapshotOffer
    donors: tuple[PeerID, ...]


@dataclass(frozen=True, slots=True)
class AnswerHandOver:
    """Refuse a handover. An accepted one is answered once the expert is hosted."""

    uid: ExpertUID


@dataclass(frozen=True, slots=True)
class Drop:
    """Stop hosting an expert. If it was superseded, store its last snapshot as a keeper would."""

    uid: ExpertUID
    reason: Literal["superseded", "handed over"]


@dataclass(frozen=True, slots=True)
class TakeSnapshot:
    """Take a snapshot, if the expert has stepped since the last, and have these nodes keep it."""

    uid: ExpertUID
    epoch: int
    keepers: tuple[PeerID, ...]


@dataclass(frozen=True, slots=True)
class HandOverTo:
    """Freeze it, take a snapshot, and ask this node to take it."""

    uid: ExpertUID
    epoch: int
    peer: PeerID


@dataclass(frozen=True, slots=True)
class ProbePeer:
    peer: PeerID


@dataclass(frozen=True, slots=True)
class LookAgain:
    """Refresh this expert's DHT records soon."""

    uid: ExpertUID


@dataclass(frozen=True, slots=True)
class Doubt:
    """Ignore this host's records until it publishes newer ones."""

    peer: PeerID


@dataclass(frozen=True, slots=True)
class Announce:
    """Publish the experts that we host."""

    experts: tuple[tuple[ExpertUID, int], ...]
    """(expert, generation) pairs."""


@dataclass(frozen=True, slots=True)
class Left:
    """This node no longer holds any expert."""


Effect: TypeAlias = (
    Create
    | FindSnapshots
    | Adopt
    | AnswerHandOver
    | Drop
    | TakeSnapshot
    | HandOverTo
    | ProbePeer
    | LookAgain
    | Doubt
    | Announce
    | Left
)
