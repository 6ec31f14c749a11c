"""Keeps the sealed records of this node's stored models up to date."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import trio

from murmura.protocols.pipeline.audits.evidence import Evidence
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.recovery.stored_evidence import seal_records
from murmura.swarm.pipeline.stage.parts import part_name

log = logging.getLogger(__name__)

_LOOK_S: Final = 5.0


class Sealing:
    """A further step needs no write, because a model without a record is judged by its parent's."""

    def __init__(self, context: RunContext, evidence: Callable[[], Evidence]) -> None:
        self._context = context
        self._evidence = evidence
        self._parts = list(map(part_name, range(pipeline_of(context.run).stages)))
        self._sealed_verdicts: object = None
        self._writing = trio.Lock()

    async def run(self) -> None:
        """Write after each new term and each audit, until cancelled."""
        while True:
            await trio.sleep(_LOOK_S)
            if _verdicts(self._evidence()) != self._sealed_verdicts:
                await self.seal()

    async def seal(self) -> None:
        context = self._context
        if not context.checkpoints.enabled:
            return
        async with self._writing:
            evidence = self._evidence()
            try:
                await trio.to_thread.run_sync(
                    seal_records, context.folder, context.run, evidence, self._parts
                )
                self._sealed_verdicts = _verdicts(evidence)
            except OSError as error:  # the checkpoints report a full disk
                log.debug("records of the models not stored: %s", error)


def _verdicts(evidence: Evidence) -> object:
    term = evidence.newest.epoch if evidence.newest else None
    return term, evidence.audits, bool(evidence.account and evidence.account.settled)
