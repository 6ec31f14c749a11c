"""Keeps a node from replacing a trained expert only because the nodes that it reaches lack it.

| `evidence` proposes to | the node waits instead if |
|---|---|
| create the expert | training has begun, and the expert may have taken part |
| adopt a snapshot | no other node answered: this one may be cut off from a run that continues |
| | it predates the last host, which may have trained for as long as this node was stopped |
| | the run has finished, and the snapshot lacks steps of the final model |

It waits until a holder returns, or an operator gives the expert up. With `failover_s`, time also ends
the wait for a snapshot, but never for an expert that would lose all its training. Only a node that
has always been alone gives up an expert by itself: one that it crashed too early to save.

Of two members, either may be the one that is cut off, and waiting on both sides would end training at
every preemption. The founder breaks the tie and adopts. The other member waits, so only one finishes.
If the model routes around missing experts, that member trains on anyway, and its trunk would stop
fitting them. It therefore adopts too, but waits for the founder before it fixes a final model.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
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
REPORT_LIFE_S: Final = 20.0
"""A member's last report counts for this long."""
_REPORT_S: Final = REPORT_LIFE_S + 10.0
"""For this long, a member that has fallen silent may still be passed to `heard`."""
COMPANY_S: Final = 60.0
"""Members that fall silent within this time of each other may be continuing together."""


@dataclass(slots=True)
class Safeguard:
    """What the shell knows about the whole run, and what follows for a missing expert."""

    needs_all: bool = False
    """Every step uses every expert, as with a Hugging Face model."""
    is_trained: bool = False
    final_versions: Mapping[ExpertUID, int] = field(default_factory=dict)
    is_final_unknown: bool = False
    """The run has finished without a record of those, so that any backup may be outdated."""
    is_training: bool = False
    breaks_tie: bool = False
    """This node founded the run, and hosts experts without which no other can finish."""
    deferred_to: PeerID | None = None
    """The absent member whose experts this node has adopted, and which may be finishing the run."""
    failover_s: float = math.inf
    never_saved: set[ExpertUID] = field(default_factory=set, kw_only=True)
    """The experts without any checkpoint at this node's start, if it had never met another member."""
    _isolated_s: float = -math.inf
    _company: dict[PeerID, float] = field(default_factory=dict)
    """The members that this node was last in contact with, and when."""

    def heard(self, members: Collection[PeerID], now_s: float) -> None:
        """Record the members that currently answer."""
        if now_s >= self._isolated_s + self.failover_s:
            self.deferred_to = None
        if members:
            self.never_saved.clear()
            recent = {p: at_s for p, at_s in self._company.items() if now_s < at_s + COMPANY_S}
            self._company = recent | dict.fromkeys(members, now_s)
            if now_s >= self._isolated_s + _REPORT_S:
                self.deferred_to = None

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
        elif self.is_behind_final(event.uid, choice[0]):
            is_safe = False
        elif memory.is_given_up or memory.last_host in failed or self._is_overdue(event, memory):
            is_safe = True
        elif self.is_final_unknown or (not memory.alive and choice[0].epoch < memory.epoch):
            is_safe = False
        else:
            was_isolated = event.now_s < self._isolated_s + RECONNECT_S
            is_safe = not was_isolated or self._continues_without(memory.last_host)
            if is_safe and was_isolated and not self.breaks_tie:
                self.deferred_to = memory.last_host
        if is_safe:
            return choice
        memory.awaited_s = event.now_s
        return "wait"

    def without_any_copy(self, memories: Mapping[ExpertUID, Memory], me: PeerID) -> set[ExpertUID]:
        """Return the experts for which waiting is pointless, because no holder exists."""
        if not self.never_saved or self.final_versions or self.is_final_unknown:
            return set()
        hosts = {host for memory in memories.values() for host in memory.hosts.values()}
        return self.never_saved if hosts <= {me} else set()

    def _is_overdue(self, event: OffersFound, memory: Memory) -> bool:
        since_s = memory.missing_since_s
        return since_s is not None and event.now_s >= since_s + self.failover_s

    def _continues_without(self, host: PeerID | None) -> bool:
        is_pair = self._company.keys() == {host}
        return is_pair and self.is_training and (self.breaks_tie or not self.needs_all)

    def _is_new(self, event: OffersFound, memory: Memory) -> bool:
        """A model that routes around missing experts may have some that never found room."""
        has_existed = self.needs_all or memory.last_known is not None or bool(event.offers)
        return not (has_existed or _is_isolated(event, memory))

    def is_behind_final(self, uid: ExpertUID, offer: SnapshotOffer) -> bool:
        return offer.version < self.final_versions.get(uid, 0)


def _is_isolated(event: OffersFound, memory: Memory) -> bool:
    return len(event.silent) >= min(len(memory.up), ASKED_MAX)
