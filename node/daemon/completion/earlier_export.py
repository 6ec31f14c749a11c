"""Keeps the export of a job's other version, whose path the newest version is about to take."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from murmura.node.errors import NodeError, file_error
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.exports.collected import CollectedModel
from murmura.node.stored.exports.destination import exported_run, fingerprint
from murmura.node.stored.history.model_card import credits_file
from murmura.node.stored.run.versions import Version
from murmura.node.stored.runs import read_stored
from murmura.protocols.ids import RunID
from murmura.swarm.runtime.state.final import write_final
from murmura.swarm.runtime.state.inventory import StoredRun


def set_aside(path: Path, paths: Paths, versions: Sequence[Version]) -> Path | None:
    """Rename the export if it is of one of these versions, and return its path. Raises NodeError."""
    owner = exported_run(path)
    if (version := next((each for each in versions if each.run == owner), None)) is None:
        return None
    target = _unused_name(path, version.number)
    recorded = _run_that_records(path, paths, version.run)
    try:
        path.rename(target)
    except OSError as error:
        raise file_error(error, f"cannot rename {path}", "choose another path") from error
    with suppress(OSError):
        credits_file(path).rename(credits_file(target))
    if recorded and recorded.spec and recorded.final:
        moved = replace(recorded.final, export=fingerprint(target), export_path=str(target))
        with suppress(OSError):
            write_final(recorded.folder, recorded.spec, moved)
    return target


def _run_that_records(path: Path, paths: Paths, run: RunID) -> StoredRun | None:
    """Of a split model, this export may be the only copy, so its run must still find it."""
    with suppress(NodeError):
        stored = read_stored(paths.run_dir(run), run)
        if (collected := CollectedModel.find(stored)) and collected.path == path:
            return stored
    return None


def _unused_name(path: Path, number: int) -> Path:
    stem, suffix = (path.name, "") if path.is_dir() else (path.stem, path.suffix)
    endings = itertools.chain([""], (f"-{n}" for n in itertools.count(2)))
    candidates = (path.with_name(f"{stem}-v{number}{ending}{suffix}") for ending in endings)
    return next(candidate for candidate in candidates if not candidate.exists())
