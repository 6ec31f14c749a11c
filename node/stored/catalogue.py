"""The runs in a state directory, by name. Reads no checkpoints."""

from __future__ import annotations

import shlex
import unicodedata
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from murmura.node.errors import NodeError, NotRunningError
from murmura.node.machine.host.paths import REPORT_SUFFIX, Paths
from murmura.node.stored.run.disk import stored_spec
from murmura.node.stored.run.versions import Version, read_version
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import shown
from murmura.swarm.runtime.state.checkpoint import FOLDER
from murmura.swarm.runtime.state.final import FINAL

_PREFIX_MIN: Final = 4
"""A shorter word is too likely to be the start of an ID by chance."""


@dataclass(frozen=True, slots=True)
class Entry:
    run_id: RunID
    folder: Path
    spec: RunSpec | None
    """Without its amendments. None if the stored run file is missing or unreadable."""
    is_one_of_several: bool = False
    """Another run has the same name."""
    version: Version | None = None

    @property
    def name(self) -> str:
        return self.spec.name if self.spec else ""

    @property
    def versioned_name(self) -> str:
        """As in `faq@2`."""
        return f"{self.name}@{version.number}" if (version := self.version) else self.name

    @property
    def has_finished(self) -> bool:
        return (self.folder / FOLDER / FINAL).exists()

    @property
    def title(self) -> str:
        name = self.versioned_name if self.is_one_of_several else self.name
        return f"{shown(name)} ({self.run_id.short})" if self.name else self.run_id.short

    def is_called(self, text: str, prefix_min: int = _PREFIX_MIN) -> bool:
        text = _normalized(text)
        is_prefix = len(text) >= prefix_min and str(self.run_id).startswith(text)
        is_version = "@" in text and text == _normalized(self.versioned_name)
        return bool(text) and (is_prefix or is_version or text == _normalized(self.name))


def catalogue(paths: Paths) -> list[Entry]:
    """Return the stored runs, sorted by name and version."""
    entries = []
    for folder in filter(Path.is_dir, paths.state_dir.glob("runs/*")):
        with suppress(ValueError):
            run_id = RunID.from_text(folder.name)
            entries.append(
                Entry(
                    run_id,
                    folder,
                    stored_spec(folder, run_id),
                    version=read_version(folder, run_id),
                )
            )

    def order(entry: Entry) -> tuple[str, int, str]:
        number = version.number if (version := entry.version) else 0
        return _normalized(entry.name), number, str(entry.run_id)

    names = Counter(entry.name for entry in entries)
    return sorted((replace(e, is_one_of_several=names[e.name] > 1) for e in entries), key=order)


def find_run(paths: Paths, name: str) -> Entry:
    """Return the one run with this name, or with an ID that starts so. Raises NodeError."""
    return choose(catalogue(paths), name)


def choose(entries: Sequence[Entry], name: str, prefix_min: int = _PREFIX_MIN) -> Entry:
    """A job's name means its newest finished version, or else its newest. Raises NodeError."""
    versions = versions_called(entries, name, prefix_min)
    return next((entry for entry in reversed(versions) if entry.has_finished), versions[-1])


def versions_called(
    entries: Sequence[Entry], name: str, prefix_min: int = _PREFIX_MIN
) -> list[Entry]:
    """Return one run, or all versions of one job with the newest last. Raises NodeError.

    Owners choose the names, so a name never wins over another run's ID.
    """
    found: dict[RunID, Entry] = {}
    for entry in entries:
        if entry.is_called(name, prefix_min):
            found.setdefault(entry.run_id, entry)
    if len(found) == 1:
        return list(found.values())
    named = (entry for entry in found.values() if _normalized(entry.name) == _normalized(name))
    versions = sorted(filter(None, (entry.version for entry in named)), key=lambda each: each.turn)
    if len(versions) == len(found) and len({version.job for version in versions}) == 1:
        return [found[version.run] for version in versions]
    titles = ", ".join(entry.title for entry in found.values() or entries)
    if found:
        raise NodeError(f"{len(found)} runs are called {name!r}", f"use one's ID: {titles}")
    raise NodeError(f"no run here is called {name[:80]!r}", f"stored runs: {titles or 'none'}")


def is_run_name(paths: Paths, text: str) -> bool:
    return any(entry.is_called(text) for entry in catalogue(paths))


def handle_of(paths: Paths, run_id: RunID) -> str:
    """Return the word for a run in a suggested command: its name if that is plain and unique."""
    entries = catalogue(paths)
    name = next((entry.name for entry in entries if entry.run_id == run_id), "")
    is_plain = shlex.quote(name) == name and not name.startswith("-")
    is_unique = sum(entry.is_called(name) for entry in entries) == 1
    return name if is_plain and is_unique else run_id.short


def with_stored_runs(error: NotRunningError, paths: Paths) -> NotRunningError:
    """Point to the stored runs, if there are any and the command has named none."""
    if paths.named_run or not (entries := catalogue(paths)):
        return error
    titles = ", ".join(entry.title for entry in entries)
    return NotRunningError(
        f"no node is running; stored runs: {titles}",
        "`murmura runs` shows their progress, and `murmura run NAME` resumes one",
    )


def generated_files(paths: Paths, run_id: RunID) -> Iterator[Path]:
    """Yield the run files that `murmura run TEXT` has written for this run, each before its report."""
    for file in sorted(paths.generated_runs.glob("*")):
        with suppress(NodeError):
            if read_run_file(file, known=lambda known: known == run_id).run_id == run_id:
                yield file
                if file.suffix == ".toml" and (report := file.with_suffix(REPORT_SUFFIX)).exists():
                    yield report


def _normalized(text: str) -> str:
    return unicodedata.normalize("NFC", text).strip().rstrip("/").casefold()
