"""Where a member's own data is and how it is read: from its settings, its last start or its run file."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.paths import KEPT_RUN
from murmura.node.stored.run_file.reading import data_place
from murmura.protocols.run import OwnDataSpec, RunSpec
from murmura.protocols.run.data import ColumnsSpec, LocalFiles
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.readers import Reader
from murmura.swarm.inputs.data.places import files_of, ordered, taken_literally

_FILE: Final = "own-files.json"
_NAMES: Final = "own-file-names.json"
_ROLES: Final = ("prompt", "answer", "system", "messages")


def reading_options(config: NodeConfig, run: RunSpec | None = None) -> LocalFiles | None:
    """Return the settings that say how files are read, if there are any. Raises ConfigError."""
    table: dict[str, Any] = {key: getattr(config, key) for key in ("encoding", "subset", "column")}
    table["train_split"] = config.split
    columns = {role: getattr(config, f"{role}_column") for role in _ROLES}
    if not any((table | columns).values()):
        return None
    if run is not None and not run.has_own_data:
        raise ConfigError(
            "this run's file defines its columns, subset, split and encoding",
            "pass these options to `murmura new`; members choose their own only in a run from"
            " `murmura new PATH --own-data`",
        )
    try:
        return decode(LocalFiles, table | {"columns": columns})
    except SchemaError as error:
        raise ConfigError(str(error)) from error


def with_own_files(run: RunSpec, config: NodeConfig, folder: Path) -> RunSpec:
    """Return the run with this member's files, and store them for later. Raises NodeError."""
    files = reading_options(config, run)
    if not run.has_own_data or not (place := data_place(config) or run.data.pattern):
        return run
    data = run.data.require(OwnDataSpec)
    place = str(Path(place).expanduser().absolute())
    stored, reader = _stored(folder)
    is_new = stored.pattern != place
    if is_new:
        reader = Reader.DIALECTS if data.earlier_reader else Reader.SHAPES
    has_columns = files is not None and bool(files.column or files.columns != ColumnsSpec())
    has_run_file = bool(config.run) and Path(config.run).name != KEPT_RUN
    if files is None and not (has_run_file or is_new):
        files = stored
    files = LocalFiles(**_keys(files or data) | {"pattern": place})
    needs_task = (is_new and not has_run_file) or (has_columns and reader > Reader.DIALECTS)
    if needs_task and data.chat and not run.objective.reads_pairs:
        from murmura.swarm.inputs.data.tasks.settling import with_certain_task

        files = with_certain_task(files)
        if files.columns and stored.columns and not is_new:  # the same rows as at the last start
            columns = replace(files.columns, unlabelled=stored.columns.unlabelled)
            files = replace(files, columns=columns)
    elif not is_new and not files.column and files.columns == ColumnsSpec():
        files = replace(files, columns=stored.columns)
    write_atomically(folder / _FILE, json.dumps(encode(files) | {"reader": reader}).encode())
    with suppress(NodeError):  # a full disk must not keep the node from starting
        write_atomically(folder / _NAMES, json.dumps({place: _names(place)}).encode())
    return replace(run, data=replace(data, earlier_reader=reader < Reader.SHAPES, **_keys(files)))


def with_stored_files(run: RunSpec, folder: Path) -> RunSpec:
    """Return the run with the files of the node's last start."""
    files, reader = _stored(folder)
    return replace(
        run,
        data=replace(
            run.data.require(OwnDataSpec), earlier_reader=reader < Reader.SHAPES, **_keys(files)
        ),
    )


def stored_place(folder: Path) -> str:
    """Return the path of the data that this member last brought to a run, or an empty string."""
    files, _ = _stored(folder)
    return files.pattern


def added_files(folder: Path, place: str) -> list[str]:
    """Return the names of the files that are new since the run last read this place, if it has."""
    try:
        known = set(json.loads((folder / _NAMES).read_bytes())[place])
    except (OSError, KeyError, TypeError, ValueError):
        return []
    return [name for name in _names(place) if name not in known]


def _names(place: str) -> list[str]:
    try:
        return [name for name, _ in ordered(files_of(taken_literally(place)))]
    except (DataError, OSError):  # reading the data reports it
        return []


def _keys(files: LocalFiles) -> dict[str, Any]:
    return {key: getattr(files, key) for key in LocalFiles.LOCAL}


def _stored(folder: Path) -> tuple[LocalFiles, Reader]:
    """Return the files of the last start, and the version of their reader."""
    try:
        table = dict(json.loads((folder / _FILE).read_bytes()))
        reader = Reader(table.pop("reader", Reader.DIALECTS))
        return decode(LocalFiles, table), reader
    except (OSError, SchemaError, TypeError, ValueError):
        return LocalFiles(), Reader.SHAPES
