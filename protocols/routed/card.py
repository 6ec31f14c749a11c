"""A card is an author's signed statement of which expert is current, or that there is none."""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Annotated, Final

import msgpack

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.member.names import NAME_MAX
from murmura.protocols.routed.settings import EXPERTS_MAX
from murmura.protocols.schema import Natural, Range, SchemaError, Size
from murmura.protocols.wire.ports import Signer, VerifySignature

WITHDRAWALS_MAX: Final = 512
_CONTEXT: Final = "murmura/expert/1"
_NAME: Final = re.compile(r"[a-z0-9][a-z0-9-]*")
"""Names become directories of an export, and adapter names in `peft`."""
_RESERVED: Final = ("base",)


@dataclass(frozen=True, slots=True, kw_only=True)
class Card:
    author: PeerID
    version: Natural
    """Higher than that of the author's earlier cards."""
    name: Annotated[str, Size(1, NAME_MAX)]
    sha256: Annotated[str, Size(0, 64)] = ""
    """Of the expert's file. Empty in a withdrawal."""
    steps: Natural = 0
    prompts: Annotated[int, Range(1, 1024)] = 1
    """The number of prompts that its key is the mean of."""
    signature: Annotated[bytes, Size(0, 64)] = b""

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name) or self.name in _RESERVED:
            raise SchemaError("name", "must be lower-case letters, digits and hyphens")
        if not re.fullmatch(r"([0-9a-f]{64})?", self.sha256):
            raise SchemaError("sha256", "must be a hash")

    @property
    def is_withdrawal(self) -> bool:
        return not self.sha256

    def replaces(self, other: Card | None) -> bool:
        """All members prefer the same card, even if an author signs two with one version."""
        return other is None or self._rank > other._rank

    @property
    def _rank(self) -> tuple[int, bool, bytes]:
        return self.version, self.is_withdrawal, self.signature

    def signed(self, run: RunID, signer: Signer) -> Card:
        return replace(self, signature=signer.sign(self._statement(run)))

    def is_signed(self, run: RunID, verify: VerifySignature) -> bool:
        return verify(self.author, self._statement(run), self.signature)

    def _statement(self, run: RunID) -> bytes:
        """The run ID covers the hash of the base model."""
        fields = [self.version, self.name, self.sha256, self.steps, self.prompts]
        return bytes(msgpack.packb([_CONTEXT, bytes(run), bytes(self.author), *fields]))


@dataclass(frozen=True, slots=True)
class Listing:
    """A member's cards, as they are sent and stored. It has the file of each expert among them."""

    cards: Annotated[tuple[Card, ...], Size(0, 1 + EXPERTS_MAX + WITHDRAWALS_MAX)] = ()

    @property
    def digest(self) -> bytes:
        return hashlib.sha256(b"".join(card.signature for card in self.cards)).digest()


def expert_name(machine_name: str, author: PeerID) -> str:
    """Derive a valid name from a machine's, which may be empty."""
    name = "-".join(re.findall(r"[a-z0-9]+", machine_name.lower()))[:NAME_MAX]
    return name if name and name not in _RESERVED else f"expert-{author.short.lower()}"


def by_name(cards: Collection[Card]) -> dict[str, Card]:
    """Return the experts in the order of their names. Equal names get the author's ID appended."""
    experts = [card for card in cards if not card.is_withdrawal]
    uses = Counter(card.name for card in experts)
    named = {c.name if uses[c.name] == 1 else f"{c.name}_{c.author.short}": c for c in experts}
    return dict(sorted(named.items()))
