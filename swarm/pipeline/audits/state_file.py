"""The file with a node's `AuditState`. Imports neither trio nor torch."""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

from murmura.protocols.ids import RunID
from murmura.protocols.pipeline.audits.disputes import AuditState, Disputes, is_undone
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.pipeline.recovery.journal import JOURNAL, last_record
from murmura.swarm.state.sealed import FileRefusedError, read_sealed, write_sealed

log = logging.getLogger(__name__)

AUDITS_FILE: Final = "audits.msgpack"


def write_state(folder: Path, run: RunSpec, state: AuditState) -> None:
    """Blocks. Raises OSError."""
    write_sealed(folder / AUDITS_FILE, RunID(run.origin.digest), encode(state))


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
    if not (state.statements or state.suspensions):
        return []
    with suppress(OSError, SchemaError):
        if (record := last_record(folder / JOURNAL)) is not None:
            steps = [each.finding.audited_step for each in Disputes(state).open(record)]
            steps += [s.audited_step for s in state.suspensions if not is_undone(s, record)]
            if (audited := min(steps, default=step)) < step:
                return [
                    f"a host is accused of wrong results after step {audited:,}, so this model may"
                    " be damaged; start the node, and see `murmura status`"
                ]
    return []
