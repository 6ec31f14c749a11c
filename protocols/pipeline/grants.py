"""Grants: leases signed by the leader, which a trainer presents with every request to count, settle or claim.

Without them, any non-member could have arbitrary data counted, or close all leases with one claim of a high generation.
A grant is bound to its run, trainer and microbatches, so a copy is useless.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Final, TypeAlias

import msgpack

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.pipeline.view import IdSet
from murmura.protocols.schema import Natural, Size

_DOMAIN: Final = "murmura lease"
"""Domain separation, so that no other message signed with this key can pass as a grant."""

Signature = Annotated[bytes, Size(0, 64)]


@dataclass(frozen=True, slots=True)
class Grant:
    """The leader's signed permission for a trainer to work on these microbatches of a step."""

    lead: PeerID
    step: Natural
    generation: Natural
    ids: IdSet
    signature: Signature = b""
    """The leader's signature of `statement`."""


def statement(run: RunID, trainer: PeerID, grant: Grant) -> bytes:
    """Return the bytes that the leader signs."""
    said = (_DOMAIN, bytes(run), trainer, grant.lead, grant.step, grant.generation, grant.ids)
    return bytes(msgpack.packb(said))


Verify: TypeAlias = Callable[[PeerID, bytes, bytes], bool]


class Verifier:
    """Verifies grants. Each signature is checked once, although it comes with every request."""

    _CHECKED_MAX: Final = 4096
    """The cache size. It exceeds the grants in flight at one member, and verifying an evicted one again takes 140 microseconds."""

    def __init__(self, run: RunID, verify: Verify) -> None:
        self._run = run
        self._verify = verify
        self._checked: dict[tuple[PeerID, Grant], bool] = {}

    def is_signed(self, trainer: PeerID, grant: Grant) -> bool:
        """Return whether the leader named in a grant signed it for this trainer."""
        key = trainer, grant
        valid = self._checked.get(key)
        if valid is None:
            valid = self._verify(grant.lead, statement(self._run, trainer, grant), grant.signature)
            if len(self._checked) >= self._CHECKED_MAX:
                del self._checked[next(iter(self._checked))]
            self._checked[key] = valid
        return valid
