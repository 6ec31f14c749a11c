"""A peer with its own data. Batch sizes differ, so it reports its samples with each outer gradient."""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import replace

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective import claims
from murmura.protocols.collective.events import BeginRound, CollectiveEvent, MeanArrived
from murmura.protocols.collective.plan import Report, report_of, to_bytes
from murmura.protocols.ids import PeerID
from murmura.swarm.collective.peer import CollectivePeer


class OwnDataPeer(CollectivePeer):
    _reported: dict[PeerID, float]
    """Each member's samples in the newest mean of fragment 0. The ledger caps them."""

    async def _begin_round(self, wanted: BeginRound) -> None:
        quota, steps = self._holder.quota, self.core.fragments[wanted.fragment].submitted
        assert quota is not None
        report = Report(samples=len(quota.positions(self.core.step - steps, steps)))
        await super()._begin_round(replace(wanted, note=to_bytes(report)))

    def _claims(self, wanted: BeginRound) -> Callable[[Member], claims.Claim]:
        batch = self._context.run.training.batch
        return functools.partial(claims.by_quota, self._steps_in(wanted), batch)

    def _dispatch(self, event: CollectiveEvent) -> None:
        if isinstance(event, MeanArrived) and event.fragment == 0:
            notes = zip(event.group, event.notes, strict=True)
            self._reported = {peer: report_of(note).samples for peer, note in notes}
        super()._dispatch(event)

    def _accepted_samples(self) -> dict[PeerID, float]:
        return self._reported
