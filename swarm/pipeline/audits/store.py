"""What a node remembers of audits when its mode or its process restarts."""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from murmura.protocols.ids import RunID
from murmura.protocols.pipeline.audits.disputes import AuditState, Disputes
from murmura.protocols.pipeline.audits.messages import Outcome
from murmura.protocols.pipeline.view import Record
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.recovery.journal import JOURNAL, last_record
from murmura.swarm.state.sealed import FileRefusedError, read_sealed, write_sealed

log = logging.getLogger(__name__)

AUDITS_FILE: Final = "audits.msgpack"


def read_state(folder: Path, run: RunSpec) -> AuditState:
    """Blocks. A damaged file is ignored, because the members repeat their reports."""
    try:
        if body := read_sealed(folder / AUDITS_FILE, RunID(run.origin.digest)):
            return decode(AuditState, body)
    except (FileRefusedError, SchemaError) as error:
        log.warning("stored audits ignored: path=%s reason=%s", folder / AUDITS_FILE, error)
    return AuditState()


def stored_doubts(folder: Path, run: RunSpec, step: int) -> list[str]:
    """Warn if a stopped node's model of this step has the work of an accused host. Blocks."""
    state = read_state(folder, run)
    with suppress(OSError, SchemaError):
        if state.statements and (record := last_record(folder / JOURNAL)) is not None:
            steps = (each.finding.audited_step for each in Disputes(state).open(record))
            if (audited := min(steps, default=step)) < step:
                return [
                    f"a host is accused of wrong results after step {audited:,}, so this model may"
                    " be damaged; start the node, and see `murmura status`"
                ]
    return []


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
            write = partial(write_sealed, self._path, self._run, encode(state))
            try:
                await trio.to_thread.run_sync(write)
                self._saved = state
            except OSError as error:  # the checkpoints report a full disk
                log.debug("audits not stored: %s", error)

    def step_max(self, record: Record) -> int | None:
        """See `Disputes`."""
        return Disputes(self.state).step_max(record)

    def has_undone(self, step: int) -> bool:
        """Return whether a return to this step is due to a faulty host."""
        return any(each.audited_step == step for each in self.state.suspensions)
