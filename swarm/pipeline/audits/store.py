"""What a node remembers of audits when its mode or its process restarts."""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import suppress

import trio

from murmura.protocols.pipeline.audits.account import Account
from murmura.protocols.pipeline.audits.core import step_to_return_to
from murmura.protocols.pipeline.audits.disputes import AuditState, Disputes
from murmura.protocols.pipeline.audits.evidence import Evidence
from murmura.protocols.pipeline.audits.messages import Outcome
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import Record
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.recovery.account_file import (
    caught_up,
    first_account,
    have_audits_ended,
    inherited_account,
    read_account,
    write_account,
)
from murmura.swarm.pipeline.recovery.audits_file import read_state, write_state

log = logging.getLogger(__name__)


class AuditStore:
    def __init__(self, context: RunContext) -> None:
        self.state = AuditState()
        self.outcomes: Counter[Outcome] = Counter()
        """Of this process's own audits."""
        self.account = first_account(context.run)
        self.has_stored_end = False
        """The run is settled, and the disk has that account or has refused it."""
        self._context = context
        self._is_audited = pipeline_of(context.run).audits
        self._needs_reading = self._is_audited and not context.options.begin_anew
        self._inherited: Account | None = None
        self._saved: tuple[AuditState, Account] | None = None
        self._on_disk = trio.Lock()

    async def load(self) -> None:
        """Read the files, once."""
        async with self._on_disk:
            if self._needs_reading:
                self.state, self.account = await trio.to_thread.run_sync(self._read)
                self._needs_reading = False
            elif self._inherited is None and have_audits_ended(self._context.run):
                self._inherited = await trio.to_thread.run_sync(self._inherit)

    def update(self, state: AuditState, account: Account) -> None:
        for each in state.suspensions:
            if each not in self.state.suspensions:
                log.warning(
                    "faulty host suspended: host=%s stage=%d audited_step=%d",
                    each.subject.host.short,
                    each.subject.stage,
                    each.audited_step,
                )
        self.state = state
        self.account = account

    async def save(self) -> None:
        """Write any change. After a failure, the next call tries again."""
        async with self._on_disk:
            state, account = self.state, self.account
            if self._is_audited and (state, account) != self._saved:
                try:
                    await trio.to_thread.run_sync(self._write, state, account)
                    self._saved = state, account
                except OSError as error:  # the checkpoints report a full disk
                    log.debug("audits not stored: %s", error)
            self.has_stored_end = account.settled

    def evidence(self, newest: Record | None) -> Evidence:
        account = self.account if self._is_audited else None
        return Evidence(newest, self.state, account, self._inherited)

    def step_max(self, record: Record) -> int | None:
        return step_to_return_to(record, Disputes(self.state), self.account)

    def has_undone(self, step: int) -> bool:
        """Return whether a return to this step is due to an audit."""
        is_repeat = self.account.repeat is not None and self.account.repeat.back_to == step
        return is_repeat or any(each.audited_step == step for each in self.state.suspensions)

    def _read(self) -> tuple[AuditState, Account]:
        folder, run = self._context.folder, self._context.run
        return read_state(folder, run), caught_up(read_account(folder, run), folder)

    def _inherit(self) -> Account | None:
        """Store it too, so that the file does not vouch for steps that are trained again."""
        folder, run = self._context.folder, self._context.run
        if account := inherited_account(folder, run):
            with suppress(OSError):  # the checkpoints report a full disk
                write_account(folder, run, account)
        return account

    def _write(self, state: AuditState, account: Account) -> None:
        folder, run = self._context.folder, self._context.run
        write_account(folder, run, account)
        if self._saved is None or state != self._saved[0]:
            write_state(folder, run, state)
