"""A run's ledger of contributions on disk, and the unit in which it is shown."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final, TypeVar

import msgpack

from murmura.node.machine.host.files import write_atomically
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.member.contributions.ledger import LedgerHistory, LedgerState
from murmura.protocols.member.contributions.report import Unit
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.runtime.planning.sample_cost import mean_tokens

log = logging.getLogger(__name__)

LEDGER_FILE: Final = "contributions.msgpack"
HISTORY_FILE: Final = "contributions-history.msgpack"

_Stored = TypeVar("_Stored", LedgerState, LedgerHistory)


def read_ledger(folder: Path) -> LedgerState:
    """Return the stored state, or an empty one: other members' reports restore a lost file."""
    return _read(folder / LEDGER_FILE, LedgerState)


def read_history(folder: Path) -> LedgerHistory:
    return _read(folder / HISTORY_FILE, LedgerHistory)


def _read(path: Path, shape: type[_Stored]) -> _Stored:
    try:
        return decode(shape, unpack_untrusted(path.read_bytes()))
    except FileNotFoundError:
        pass
    except (OSError, RemoteProtocolError, SchemaError) as error:
        log.warning("contributions are unreadable: path=%s reason=%s", path, error)
    return shape()


def write_ledger(folder: Path, state: LedgerState) -> None:
    """Raises NodeError."""
    write_atomically(folder / LEDGER_FILE, msgpack.packb(encode(state)))


def write_history(folder: Path, history: LedgerHistory) -> None:
    """Raises NodeError."""
    write_atomically(folder / HISTORY_FILE, msgpack.packb(encode(history)))


def unit_of(run: RunSpec) -> Unit:
    """Use only the run file, so that the counts reveal nothing about a member's data."""
    if run.data.is_scripted:  # a script chooses its own batches
        return Unit("steps", 1 / run.training.batch)
    return Unit("tokens", mean_tokens(run)) if run.model.context > 1 else Unit()
