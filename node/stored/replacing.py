"""The rule for every path that a command exports to: only `--force` destroys what the run did not write.

| At the path | Then |
|---|---|
| Nothing, or this run's export | It is written. |
| The export of another version of the job | That is renamed. |
| Anything else | The command refuses. |

A file in or beside the export that the user has edited or added is copied before it is replaced.
"""

from __future__ import annotations

import filecmp
import itertools
import json
import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from murmura.node.errors import ConfigError, NodeError, file_error
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.exports.collected import CollectedModel
from murmura.node.stored.exports.destination import exported_run, fingerprint, occupation
from murmura.node.stored.history.model_card import CARD, credits_file, is_section_edited
from murmura.node.stored.run.versions import Version, job_runs, other_versions
from murmura.node.stored.runs import read_stored
from murmura.protocols.errors import DataError
from murmura.protocols.ids import RunID
from murmura.swarm.inputs.model_files.folder import is_gguf, is_library
from murmura.swarm.results.export.huggingface.seals import MODELFILE_SUFFIX, edited_files, is_sealed
from murmura.swarm.runtime.state.final import write_final
from murmura.swarm.runtime.state.inventory import StoredRun

FORCE_HINT: Final = "choose another path, or add --force to replace it"


def make_way(path: Path, paths: Paths, run: RunID, say: Callable[[str], None]) -> None:
    """Apply the rule before a command exports this run. Raises NodeError."""
    if problem := occupation(path, job_runs(paths, run)):
        raise ConfigError(problem, FORCE_HINT)
    if moved := set_aside(path.absolute(), paths, other_versions(paths, run)):
        say(f"the model of another version is now in {moved}")
    for note in keep_edits(path):
        say(note)


def keep_edits(path: Path) -> list[str]:
    """Copy the files of `users_files`, and say where they are. Raises NodeError."""
    try:
        return [
            f"{file} is not as an export wrote it, so it is kept as {_copied(file).name}"
            for file in users_files(path)
        ]
    except OSError as error:
        raise file_error(error, f"cannot keep your files in {path}", FORCE_HINT) from error


def users_files(path: Path) -> Iterator[Path]:
    """Yield the files that an export to this path would replace, but none wrote. Raises OSError."""
    if path.is_dir():
        for folder in path.iterdir() if is_library(path) else [path]:
            with suppress(DataError):
                yield from edited_files(folder)
            if (card := folder / CARD).is_file() and is_section_edited(card.read_bytes()):
                yield card
        return
    if is_gguf(path):
        modelfile = path.with_suffix(MODELFILE_SUFFIX)
        if modelfile.is_file() and not is_sealed(modelfile.read_bytes()):
            yield modelfile
    if (side_file := credits_file(path)).is_file() and not _lists_contributors(side_file):
        yield side_file


def _lists_contributors(file: Path) -> bool:
    try:
        return {"run_id", "contributors"} <= set(json.loads(file.read_bytes()))
    except (RecursionError, TypeError, ValueError):
        return False


def _copied(file: Path) -> Path:
    for ending in _endings():
        copy = file.with_name(f"{file.name}.kept{ending}")
        if not os.path.lexists(copy):
            return Path(shutil.copy2(file, copy))
        if filecmp.cmp(file, copy, shallow=False):
            break
    return copy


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
    candidates = (path.with_name(f"{stem}-v{number}{ending}{suffix}") for ending in _endings())
    return next(candidate for candidate in candidates if not candidate.exists())


def _endings() -> Iterator[str]:
    return itertools.chain([""], (f"-{n}" for n in itertools.count(2)))
