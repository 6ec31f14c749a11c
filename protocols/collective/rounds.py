"""One fragment of the model: the lineage of its outer state, and its current round."""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, Literal

from murmura.protocols.collective.messages import HISTORY_MAX, FragmentStatus
from murmura.protocols.collective.plan import Plan
from murmura.protocols.ids import PeerID

FIRST_HASH: Final = hashlib.blake2b(b"murmura outer state", digest_size=16).digest()
"""The lineage hash of the run's initial parameters."""


def hash_after(lineage_hash: bytes, version: int, group: Collection[PeerID]) -> bytes:
    """Return the lineage hash after a round: a hash of the previous one, the version and the group."""
    digest = hashlib.blake2b(lineage_hash + version.to_bytes(8, "big"), digest_size=16)
    for peer in sorted(group):
        digest.update(len(peer).to_bytes(2, "big") + peer)
    return digest.digest()


@dataclass(slots=True)
class Fragment:
    """The core's state of one fragment.

    | `round` | Meaning |
    |---|---|
    | none | no round is in flight |
    | beginning | its outer gradient is being computed |
    | averaging | the group all-reduces, while training may continue |
    | arrived | the mean waits for the end of the overlap |
    """

    version: int = 0
    """The step of its last round."""
    hashes: tuple[bytes, ...] = (FIRST_HASH,)
    """The lineage hashes of its outer state, newest first."""
    trained: int = 0
    """Local steps that no applied mean includes yet."""
    round: Literal["none", "beginning", "averaging", "arrived"] = "none"
    round_version: int = 0
    """The version of its current or last round, whether or not that succeeded."""
    begun_at_step: int = 0
    submitted: int = 0
    """Local steps in the outer gradient that is in flight."""
    group: tuple[PeerID, ...] = field(default=())
    has_missed: bool = False
    """Whether its last round was missed."""
    called_to: int = 0
    """The version of an announced round that we join, even if its step has passed."""
    cancelled: int = 0
    """The version of the last cancelled round."""
    may_count: int = 0
    """The first missed round that others may have finished with our outer gradient; 0 if none."""
    plan: Plan | None = None
    """The plan of its next round, in an adaptive run."""

    @property
    def lineage_hash(self) -> bytes:
        return self.hashes[0]

    @property
    def status(self) -> FragmentStatus:
        return FragmentStatus(
            self.version, self.hashes, self.round_version if self.round != "none" else 0
        )

    @property
    def is_called(self) -> bool:
        """Whether a round was announced that we have neither begun nor adopted the result of."""
        return self.called_to > max(self.round_version, self.version)

    def begin(self, *, version: int, step: int) -> None:
        """Start a round with all local steps so far."""
        self.round = "beginning"
        self.has_missed = False
        self.round_version = version
        self.begun_at_step = step
        self.submitted = self.trained

    @property
    def next_hashes(self) -> tuple[bytes, ...]:
        """Its lineage hashes once the arrived mean is applied."""
        lineage_hash = hash_after(self.lineage_hash, self.round_version, self.group)
        return (lineage_hash, *self.hashes)[:HISTORY_MAX]

    def averaged(self) -> None:
        """Record that the mean was applied to the outer state."""
        self.hashes = self.next_hashes
        self.version = self.round_version
        self.trained -= self.submitted
        self.may_count = 0
        self.round = "none"

    def has_counted(self, version: int, *, has_ours: bool) -> bool:
        """Tell whether a state of this version includes the outer gradient of a round that we missed.

        After further rounds it is assumed to, because losing work is better than counting it twice.
        """
        if not self.may_count or version < self.may_count:
            return False
        return has_ours if version == self.may_count else True

    def adopt(self, version: int, hashes: tuple[bytes, ...], *, counted: bool) -> None:
        """Adopt a member's outer state, and keep the local steps that it does not include."""
        self.version = version
        self.hashes = hashes[:HISTORY_MAX]
        self.called_to = 0
        if counted:
            self.trained -= self.submitted
            self.may_count = 0
