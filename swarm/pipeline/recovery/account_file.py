"""The file with a node's `Account`. Imports neither trio nor torch, and all functions block.

Unlike the journal and the `AuditState`, it stays in place when an amendment restarts the stages,
because their weights keep the work of every earlier host.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from murmura.protocols.pipeline.audits.account import Account, Work
from murmura.protocols.pipeline.audits.assigning import subjects_of
from murmura.protocols.pipeline.settings import PipelineSpec
from murmura.protocols.pipeline.view import Digest, Record, View
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.pipeline.recovery.audits_file import read_state
from murmura.swarm.pipeline.recovery.journal import JOURNAL, read_journal
from murmura.swarm.runtime.state.final import read_final
from murmura.swarm.runtime.state.sealed import FileRefusedError, read_sealed, write_sealed

log = logging.getLogger(__name__)

ACCOUNT_FILE: Final = "unchecked.msgpack"


@dataclass(frozen=True, slots=True)
class _Stored:
    origin: Digest
    """See `RunSpec.origin`."""
    account: Account


def first_account(run: RunSpec) -> Account:
    """The weights with which a run begins are not its own work, unlike those of an amendment."""
    return Account().at(run.first_step) if run.amendment else Account(step=run.first_step)


def write_account(folder: Path, run: RunSpec, account: Account) -> None:
    """Raises OSError."""
    write_sealed(folder / ACCOUNT_FILE, run.run_id, encode(_Stored(run.origin.digest, account)))


def read_account(folder: Path, run: RunSpec) -> Account:
    """Return the stored account, which may lack the newest steps."""
    stored = _read(folder / ACCOUNT_FILE, run)
    if stored is None:
        account = _rebuilt(folder, run)
    elif stored.origin == run.origin.digest:
        account = stored.account
    else:
        unchecked = stored.account.at(run.first_step).unchecked
        account = Account(step=run.first_step, unchecked=unchecked)
    if read_final(folder, run) is not None and account.step == run.training.steps:
        return replace(account, settled=True)
    return account


def have_audits_ended(run: RunSpec) -> bool:
    """A recut to one stage ends the audits, but must not clear the steps that they have marked."""
    return len(run.recut_hosts) == 1 and run.settings(PipelineSpec).audits


def inherited_account(folder: Path, run: RunSpec) -> Account | None:
    """See `Evidence.inherited`."""
    return read_account(folder, run).at(run.first_step) if have_audits_ended(run) else None


def caught_up(account: Account, folder: Path) -> Account:
    """Add the steps that the journal has recorded since the account was stored."""
    for record, before in _decisions(folder):
        if (record.epoch, record.step) > (account.term, account.step):
            account = account.following(record, before)
    return account


def _read(path: Path, run: RunSpec) -> _Stored | None:
    try:
        if body := read_sealed(path, run.run_id):
            return decode(_Stored, body)
    except (FileRefusedError, SchemaError) as error:
        log.warning("the list of unchecked steps is rebuilt: path=%s reason=%s", path, error)
    return None


def _rebuilt(folder: Path, run: RunSpec) -> Account:
    """Without the file, as before release 0.11, only the last audit of each stage is known."""
    last = run.training.steps
    audited = {
        (stage, min(audit.step + 1, last))
        for stage, audit in enumerate(read_state(folder, run).stages)
        if audit.step > run.first_step
    }
    account = first_account(run)
    for record, before in _decisions(folder):
        account = account.following(record, before)
        for subject in subjects_of(record, before):
            if (subject.stage, record.step) in audited:
                account = account.without(Work(0, record.step, subject.host))
    return account


def _decisions(folder: Path) -> Iterator[tuple[Record, View]]:
    """Yield each record of the journal with the members that have decided it."""
    before = View(())
    with suppress(OSError):
        for record in read_journal(folder / JOURNAL):
            yield record, before
            before = record.view
