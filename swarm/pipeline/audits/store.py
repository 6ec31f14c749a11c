"""What a node remembers of audits when its mode or its process restarts."""

from __future__ import annotations

import logging
from collections import Counter

import trio

from murmura.protocols.pipeline.audits.disputes import AuditState, Disputes
from murmura.protocols.pipeline.audits.messages import Outcome
from murmura.protocols.pipeline.view import Record
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.audits.state_file import read_state, write_state

log = logging.getLogger(__name__)


class AuditStore:
    def __init__(self, context: RunContext) -> None:
        self.state = AuditState()
        self.outcomes: Counter[Outcome] = Counter()
        """Of this process's own audits."""
        self._context = context

        self._saved: AuditState | None = None

    async def load(self) -> None:
        """Read the file, once."""
        context = self._context
        if self._saved is None and not context.options.begin_anew:
            self.state = await trio.to_thread.run_sync(read_state, context.folder, context.run)
            self._saved = self.state

    def update(self, state: AuditState) -> None:
        for each in state.suspensions:
            if each not in self.state.suspensions:
                log.warning(
                    "faulty host suspended: host=%s stage=%d audited_step=%d",
                    each.subject.host.short,
                    each.subject.stage,
                    each.audited_step,
                )
        self.state = state

    async def save(self) -> None:
        """Write any change. After a failure, the next call tries again."""
        if (state := self.state) != self._saved:
            try:
                await trio.to_thread.run_sync(
                    write_state, self._context.folder, self._context.run, state
                )
                self._saved = state
            except OSError as error:  # the checkpoints report a full disk
                log.debug("audits not stored: %s", error)

    def step_max(self, record: Record) -> int | None:
        """See `Disputes`."""
        return Disputes(self.state).step_max(record)

    def has_undone(self, step: int) -> bool:
        """Return whether a return to this step is due to a faulty host."""
        return any(each.audited_step == step for each in self.state.suspensions)
