"""What a node remembers of audits when its mode or its process restarts."""

from __future__ import annotations

import logging
from collections import Counter
from functools import partial
from typing import Final

import trio

from murmura.protocols.ids import RunID
from murmura.protocols.pipeline.audits.disputes import AuditState, Disputes
from murmura.protocols.pipeline.audits.messages import Outcome
from murmura.protocols.pipeline.view import Record
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.mode import RunContext
from murmura.swarm.state.sealed import FileRefusedError, read_sealed, write_sealed

log = logging.getLogger(__name__)

AUDITS_FILE: Final = "audits.msgpack"


class AuditStore:
    def __init__(self, context: RunContext) -> None:
        self.state = AuditState()
        self.outcomes: Counter[Outcome] = Counter()
        """Of this process's own audits."""
        self._context = context
        self._path = context.folder / AUDITS_FILE
        self._run = RunID(context.run.origin.digest)
        self._saved: AuditState | None = None

    async def load(self) -> None:
        """Read the file, once. A damaged one is ignored, because the members repeat their reports."""
        if self._saved is None and not self._context.options.begin_anew:
            try:
                if body := await trio.to_thread.run_sync(read_sealed, self._path, self._run):
                    self.state = decode(AuditState, body)
            except (FileRefusedError, SchemaError) as error:
                log.warning("stored audits ignored: path=%s reason=%s", self._path, error)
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
            write = partial(write_sealed, self._path, self._run, encode(state))
            try:
                await trio.to_thread.run_sync(write)
                self._saved = state
            except OSError as error:  # the checkpoints report a full disk
                log.debug("audits not stored: %s", error)

    def step_max(self, record: Record) -> int | None:
        """See `Disputes`."""
        return Disputes(self._context.me, self.state).step_max(record)

    def has_undone(self, step: int) -> bool:
        """Return whether a return to this step is due to a faulty host."""
        return any(each.audited_step == step for each in self.state.suspensions)
