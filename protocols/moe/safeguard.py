"""Keeps a node from replacing a trained expert only because the nodes that it reaches lack it.

| `evidence` proposes to | the node waits instead if |
|---|---|
| create the expert | training has begun, and the expert may have taken part |
| adopt a snapshot | no other node answered: this one may be cut off from a run that continues |
| | it predates the last host, which may have trained for as long as this node was stopped |
| | the run has finished, and the snapshot lacks steps of the final model |

It waits until a holder returns, or an operator gives the expert up.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.events import OffersFound
from murmura.protocols.moe.evidence import ASKED_MAX, Choice, Memory
from murmura.protocols.moe.messages import SnapshotOffer
from murmura.protocols.moe.uid import ExpertUID

RECONNECT_S: Final = 15.0
"""After an outage, the first member to answer may be seconds ahead of the expert's host."""
ASK_AGAIN_S: Final = 3.0
"""Interval between queries for an awaited expert. Other orphans get its slot meanwhile."""


@dataclass(slots=True)
class Safeguard:
    """What the shell knows about the whole run, and what follows for a missing expert."""

    needs_all: bool = False
    """Every step uses every expert, as with a Hugging Face model."""
    is_trained: bool = False
    final_versions: Mapping[ExpertUID, int] = field(default_factory=dict)
    is_final_unknown: bool = False
    """The run has finished without a record of those, so that any backup may be outdated."""
    _isolated_s: float = -math.inf

    def review(
        self, choice: Choice, event: OffersFound, memory: Memory, failed: set[PeerID]
    ) -> Choice:
        """Return the choice, or "wait".

        Args:
          failed: hosts whose failure needs no witness: this node, and those that it found false.
        """
        if _is_isolated(event, memory):
            self._isolated_s = event.now_s
        if choice == "wait" or not self.is_trained:
            return choice
        if choice == "create":
            is_safe = memory.is_given_up or self._is_new(event, memory)
        else:
            is_certain = memory.is_given_up or memory.last_host in failed
            is_stale = not memory.alive and choice[0].epoch < memory.epoch
            was_isolated = event.now_s < self._isolated_s + RECONNECT_S
            is_doubtful = is_stale or was_isolated or self.is_final_unknown
            is_safe = (is_certain or not is_doubtful) and not self.is_behind_final(
                event.uid, choice[0]
            )
        if is_safe:
            return choice
        memory.awaited_s = event.now_s
        return "wait"

    def _is_new(self, event: OffersFound, memory: Memory) -> bool:
        """A model that routes around missing experts may have some that never found room."""
        has_existed = self.needs_all or memory.last_known is not None or bool(event.offers)
        return not (has_existed or _is_isolated(event, memory))

    def is_behind_final(self, uid: ExpertUID, offer: SnapshotOffer) -> bool:
        return offer.version < self.final_versions.get(uid, 0)


def _is_isolated(event: OffersFound, memory: Memory) -> bool:
    return len(event.silent) >= min(len(memory.up), ASKED_MAX)
