"""What a member of a routed run does without a model. Does not import torch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

import trio

from murmura.protocols.routed.card import Card, by_name, expert_name
from murmura.protocols.status.routed import HoldingSection
from murmura.swarm.mode import NotReadyError, RunContext
from murmura.swarm.routed.checking import PayloadCheck
from murmura.swarm.routed.replication import LIBRARY, Replication
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.manifest import MANIFEST_BYTES_MAX

_CONFIRM_S: Final = 10.0
_LEAVE_S: Final = 2.0


class Holding:
    """Replicates experts, and signs this member's cards. Implements `swarm.mode.Duty`."""

    limits = replace(LIBRARY.limits, body_bytes_max=MANIFEST_BYTES_MAX, tensors_max=1)

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self.replication: Replication | None = None
        self.blank = Card(author=context.me, version=0, name=expert_name(context.name, context.me))
        """This member's card without an expert, a version or a signature."""

    def wire(self) -> Mapping[str, Endpoint]:
        if self.replication is None:
            return {}
        return LIBRARY.serve(self.replication.answer)

    async def run(
        self,
        resources: Resources,
        check: PayloadCheck | None = None,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        replication = Replication(self._context, resources, check)
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(replication.run)
                self.replication = replication
                task_status.started()
        finally:
            self.replication = None

    @property
    def own(self) -> Card | None:
        return self.replication.catalog.own if self.replication else None

    @property
    def problem(self) -> str:
        return self.replication.core.problem if self.replication else ""

    async def set_published(self, *, published: bool) -> int:
        """See `swarm.mode.Publishing`."""
        if published:
            raise NotReadyError("this node is paused, or has not finished training an expert")
        return await self.decide(self.blank)

    async def decide(self, card: Card, data: bytes = b"") -> int:
        """Sign a card for the operator, and count the members that confirm it. Raises like `sign`.

        An unchanged card is signed too, because members may have a later one that this disk lacks.
        """
        replication = self._loaded()
        await self.sign(card, data, is_decision=True)
        await replication.wait_for(lambda found: found.copies == len(found.members), _CONFIRM_S)
        return replication.catalog.copies

    async def sign(self, card: Card, data: bytes, *, is_decision: bool = False) -> None:
        """Make a card this member's newest. Raises NotReadyError and OSError."""
        context = self._context
        replication = self._loaded()
        version = replication.catalog.next_version(context.unix_s(), is_decision=is_decision)
        signed = replace(card, version=version).signed(context.run.run_id, context.signer)
        await replication.add(signed, data)

    def result_files(self) -> Mapping[str, str] | None:
        """See `swarm.mode.ServesResults`."""
        if self.replication is None:
            return None
        experts = by_name(self.replication.catalog.listing.cards)
        return {card.sha256: f"the expert {name}" for name, card in experts.items()}

    def _loaded(self) -> Replication:
        if self.replication is None:
            raise NotReadyError("this node has not loaded the run's experts yet")
        return self.replication

    async def drain(self, deadline_s: float) -> None:
        """Let a connected member copy this node's card if none has it."""
        if (replication := self.replication) is not None:
            await replication.wait_for(
                lambda found: not (found.own and found.members) or found.copies > 0,
                max(0.0, deadline_s - _LEAVE_S),
            )
            with trio.move_on_after(_LEAVE_S):
                await replication.leave()

    def detail(self) -> HoldingSection:
        if self.replication is None:
            return {}
        catalog = self.replication.catalog
        experts = by_name(catalog.listing.cards)
        name = next((name for name, card in experts.items() if card == self.own), "withdrawn")
        return {
            "own_expert": name if self.own else None,
            "copies": catalog.copies,
            "experts": len(experts),
        }
