"""The events and effects of `Replicator`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeAlias

from murmura.protocols.core import Blame, ContactsFound, LookForContacts, Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.routed.card import Card, Listing

# --- events ---


@dataclass(frozen=True, slots=True)
class DigestsFound:
    """A DHT lookup returned what the other members announce."""

    now_s: float
    digests: Mapping[PeerID, bytes]


@dataclass(frozen=True, slots=True)
class Called:
    """A member sent its listing. The shell stores the lists, and replies with `confirmed`."""

    now_s: float
    peer: PeerID
    listing: Listing


@dataclass(frozen=True, slots=True)
class Exchanged:
    """The answer to `Exchange`."""

    now_s: float
    peer: PeerID
    listing: Listing | None
    """None if the call failed."""


@dataclass(frozen=True, slots=True)
class Backed:
    """This node can back a card: it is a withdrawal, or its file is stored and served."""

    now_s: float
    card: Card


@dataclass(frozen=True, slots=True)
class Rejected:
    """A download has the hash that its card names, but is no valid expert."""

    now_s: float
    fetch: Fetch
    reason: str


@dataclass(frozen=True, slots=True)
class FetchEnded:
    """The answer to `Fetch`. A success follows `Backed` or `Rejected`."""

    now_s: float
    card: Card
    ok: bool
    disk_problem: str = ""


@dataclass(frozen=True, slots=True)
class ListsStored:
    """These cards are on disk."""

    now_s: float
    listing: Listing
    aside: tuple[Card, ...]


@dataclass(frozen=True, slots=True)
class ListsFailed:
    """The cards could not be written."""

    now_s: float
    disk_problem: str


@dataclass(frozen=True, slots=True)
class FilesChecked:
    """The files of these experts are missing or damaged."""

    now_s: float
    lost: tuple[Card, ...]


# --- effects ---


@dataclass(frozen=True, slots=True)
class Announce:
    """Publish the digest of our listing in the DHT."""

    digest: bytes


@dataclass(frozen=True, slots=True)
class Exchange:
    """Send a member our listing, and get its own. Answer: Exchanged."""

    peer: PeerID
    listing: Listing


@dataclass(frozen=True, slots=True)
class Fetch:
    """Download, check and store an expert's file. Answer: FetchEnded."""

    card: Card
    donors: tuple[PeerID, ...]


@dataclass(frozen=True, slots=True)
class StoreLists:
    """Write the catalog's cards as they are by then. Answer: ListsStored or ListsFailed."""


@dataclass(frozen=True, slots=True)
class CheckFiles:
    """Check the files of the listed experts. Answer: FilesChecked."""


@dataclass(frozen=True, slots=True)
class Held:
    """A card that was `Backed` is now its author's current one."""

    card: Card


Event: TypeAlias = (
    Tick
    | ContactsFound
    | DigestsFound
    | Called
    | Exchanged
    | Backed
    | Rejected
    | FetchEnded
    | ListsStored
    | ListsFailed
    | FilesChecked
)
Effect: TypeAlias = (
    Announce | Exchange | Fetch | StoreLists | CheckFiles | Held | Blame | LookForContacts
)
