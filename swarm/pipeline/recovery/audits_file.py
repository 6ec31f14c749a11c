"""The file with a node's `AuditState`. Imports neither trio nor torch."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

from murmura.protocols.ids import RunID
from murmura.protocols.pipeline.audits.disputes import AuditState
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.runtime.state.sealed import FileRefusedError, read_sealed, write_sealed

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
