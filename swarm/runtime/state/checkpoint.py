"""Lists and verifies checkpoints without torch. `checkpoint_tensors` saves and loads the tensors.

    checkpoints/stage+2/0000-000000000120.safetensors   tensors, named by parameter and moment
    checkpoints/stage+2/0000-000000000120.json          manifest; written last, commits the checkpoint

Names consist of epoch and version, so they sort chronologically. Manifests are untrusted: one can
refer only to its own file, and a mismatch in size, hash, run or format rejects the checkpoint.
"""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Final
from urllib.parse import quote

from murmura.protocols.ids import RunID
from murmura.protocols.models.state_calls import PartName
from murmura.protocols.schema import Natural, Range, SchemaError, Size, decode, encode
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.state.manifest import TENSORS_MAX, NamedSpec

FOLDER: Final = "checkpoints"
"""Subdirectory of a run directory."""
WHOLE: Final = "whole"
"""Run subdirectory for requested full checkpoints, if parts count steps separately. Never expires."""
FORMAT: Final = 1
"""Increment it when older programs could misread the files."""
MANIFEST_BYTES_MAX: Final = 16 * 1024 * 1024
NOTE_BYTES_MAX: Final = 4 * 1024 * 1024
TENSORS_SUFFIX: Final = ".safetensors"
MANIFEST_SUFFIX: Final = ".json"
_READ_BYTES: Final = 1024 * 1024
HexDigest = Annotated[str, Size(64, 64)]


class CheckpointRefusedError(Exception):
    """The checkpoint is rejected. The message is a human-readable reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointManifest:
    """A checkpoint's metadata and the hash of its file."""

    format: Natural
    run: Annotated[str, Size(1, 128)]
    """The RunID, which identifies checkpoints of other runs."""
    part: PartName
    epoch: Natural
    version: Natural
    """Optimizer steps applied, or whatever else the part counts."""
    data_position: Natural
    """Batches or steps after which data loading resumes."""
    written_unix_s: Annotated[float, Range(0.0)]
    file: Annotated[str, Size(1, 128)]
    byte_count: Natural
    sha256: HexDigest
    """Hash of the file. Equal states of one run give equal files, so replicas can compare it."""
    tensors: Annotated[tuple[NamedSpec, ...], Size(0, TENSORS_MAX)]
    note: Annotated[str, Size(0, 2 * NOTE_BYTES_MAX)] = ""
    """Mode-specific data in base64. A pipeline stores the record that committed the step."""

    @property
    def note_bytes(self) -> bytes:
        return base64.b64decode(self.note)

    @property
    def order(self) -> tuple[int, int]:
        return self.epoch, self.version


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A readable manifest of this run. `verify` checks its file."""

    folder: Path
    manifest: CheckpointManifest

    @property
    def file(self) -> Path:
        return self.folder / self.manifest.file

    @property
    def manifest_file(self) -> Path:
        return self.file.with_suffix(MANIFEST_SUFFIX)


@dataclass(frozen=True, slots=True)
class Refused:
    """A file that looks like a checkpoint but was rejected."""

    path: Path
    reason: str

    @property
    def version(self) -> int:
        """The version in the file's name, or 0 if it has none."""
        digits = self.path.stem.rpartition("-")[2]
        return int(digits) if digits.isdecimal() else 0


def folder_name(part: str) -> str:
    """Escape any part name into a single directory name: `stage/2` -> `stage+2`."""
    name = quote(part, safe="").replace("%2F", "+")
    return "%2E" + name[1:] if name.startswith(".") else name


def stem_of(epoch: int, version: int) -> str:
    return f"{epoch:04d}-{version:012d}"


def scan(
    folder: Path, run: RunID, *, version_max: int | None = None
) -> tuple[list[Checkpoint], list[Refused]]:
    """Return the valid manifests under `folder` (may be missing), newest first, and the rejected ones.

    Args:
      version_max: The run's last version. Later ones cannot belong to this run.
    """
    found: list[Checkpoint] = []
    refused: list[Refused] = []
    for path in _manifest_paths(folder):
        try:
            found.append(Checkpoint(path.parent, read_manifest(path, run, version_max=version_max)))
        except CheckpointRefusedError as error:
            refused.append(Refused(path, str(error)))
    found.sort(key=lambda checkpoint: checkpoint.manifest.order, reverse=True)
    return found, refused


def latest_first(checkpoints: Iterable[Checkpoint], steps: int) -> list[Checkpoint]:
    """Sort the checkpoints of a run of `steps` steps.

    Versions past the end are retries of the final round. A peer may abandon one of them for the
    others' result, which has a lower version, so among those the one written last comes first.
    """

    def age(checkpoint: Checkpoint) -> tuple[int, int, float]:
        manifest = checkpoint.manifest
        return manifest.epoch, min(manifest.version, steps), manifest.written_unix_s

    return sorted(checkpoints, key=age, reverse=True)


def _manifest_paths(folder: Path) -> Iterator[Path]:
    with suppress(OSError):
        for part in sorted(folder.iterdir()):
            if part.is_dir() and not part.is_symlink():
                yield from sorted(part.glob(f"*{MANIFEST_SUFFIX}"))


def read_manifest(path: Path, run: RunID, *, version_max: int | None = None) -> CheckpointManifest:
    """Read one manifest without its tensors. Raises CheckpointRefusedError."""
    manifest = _decoded(path)
    if manifest.run != str(run):
        raise CheckpointRefusedError(f"it belongs to another run, {manifest.run[:16]}")
    if version_max is not None and manifest.version > version_max:
        raise CheckpointRefusedError(
            f"its version {manifest.version} is beyond the end of the run, {version_max}"
        )
    expected = stem_of(manifest.epoch, manifest.version)
    if path.parent.name != folder_name(manifest.part) or path.stem != expected:
        raise CheckpointRefusedError("its path names another part, epoch or version")
    if manifest.file != expected + TENSORS_SUFFIX:
        raise CheckpointRefusedError("it names a file other than its own")
    return manifest


def _decoded(path: Path) -> CheckpointManifest:
    try:
        if path.is_symlink() or path.stat().st_size > MANIFEST_BYTES_MAX:
            raise CheckpointRefusedError("the manifest is a link or too large")
        data: Any = json.loads(path.read_bytes())
    except OSError as error:
        raise CheckpointRefusedError(f"cannot be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise CheckpointRefusedError("it is truncated or corrupt: not JSON") from error
    form = data.get("format") if isinstance(data, dict) else None
    if isinstance(form, int) and form > FORMAT:
        raise CheckpointRefusedError(
            f"it has format {form}, but this release reads {FORMAT}: it is from a newer release"
        )
    try:
        manifest = decode(CheckpointManifest, data)
        base64.b64decode(manifest.note, validate=True)
    except (SchemaError, ValueError) as error:
        raise CheckpointRefusedError(f"not a manifest: {error}") from error
    return manifest


def verify(checkpoint: Checkpoint) -> None:
    """Check the whole file against its manifest, at about 1 s per GB. Raises CheckpointRefusedError."""
    manifest = checkpoint.manifest
    path = checkpoint.file
    digest = hashlib.sha256()
    try:
        if path.is_symlink():
            raise CheckpointRefusedError(f"{path.name} is a link")
        with path.open("rb") as file:
            size = path.stat().st_size
            if size != manifest.byte_count:
                raise CheckpointRefusedError(
                    f"{path.name} has {size} bytes, its manifest says {manifest.byte_count}"
                )
            while data := file.read(_READ_BYTES):
                digest.update(data)
                advance()
    except OSError as error:
        raise CheckpointRefusedError(f"{path.name} cannot be read: {error.strerror}") from error
    if digest.hexdigest() != manifest.sha256:
        raise CheckpointRefusedError(f"{path.name} does not match the hash in its manifest")


def to_json(manifest: CheckpointManifest) -> bytes:
    return json.dumps(encode(manifest), indent=1).encode()


def expired(
    checkpoints: list[Checkpoint],
    *,
    kept: int,
    age_max_s: float,
    now_unix_s: float,
    needed: Collection[str] = (),
    older_bytes_max: int = 0,
    unaligned: Collection[str] = (),
) -> list[Checkpoint]:
    """Return what may be deleted: all but each part's newest `kept`, and anything too old.

    Always retained: the newest overall, the newest of each `needed` part, and those that less frequent
    writers likely share (for interval n, the newest multiples of 2n, 4n and 8n; see `cadence`).
    Checkpoints at doubling ages are also retained, youngest first, within `older_bytes_max`.

    Args:
      unaligned: parts that no other node must have at the same version. Their multiples count
        toward `older_bytes_max` too.
    """
    newest_first = sorted(checkpoints, key=lambda c: c.manifest.order, reverse=True)
    stay = set(map(id, newest_first[:1]))  # a moe host would hash hundreds of manifests per write
    by_part: dict[str, list[Checkpoint]] = {}
    for checkpoint in newest_first:
        by_part.setdefault(checkpoint.manifest.part, []).append(checkpoint)
    older: list[Checkpoint] = []
    for part, of_part in by_part.items():
        newest = of_part[:kept]
        stay.update(map(id, newest[:1]) if part in needed else ())
        # Version 0 (an untrained part) is a multiple of everything, so it implies no interval.
        interval = max((v & -v for c in newest if (v := c.manifest.version)), default=1)
        shared = [
            next((c for c in of_part if c.manifest.version % (interval << k) == 0), newest[0])
            for k in (1, 2, 3)
        ]
        recent = newest if part in unaligned else newest + shared
        older += shared
        stay |= {id(c) for c in recent if now_unix_s - c.manifest.written_unix_s <= age_max_s}
    for checkpoint in older + _at_doubling_ages(newest_first):
        manifest = checkpoint.manifest
        if id(checkpoint) not in stay and now_unix_s - manifest.written_unix_s <= age_max_s:
            older_bytes_max -= manifest.byte_count
            if older_bytes_max >= 0:
                stay.add(id(checkpoint))
    return [c for c in newest_first if id(c) not in stay]


def _at_doubling_ages(newest_first: list[Checkpoint]) -> list[Checkpoint]:
    """Return each part's first checkpoint in its last two blocks of 2, 4, 8, ... versions.

    The blocks are aligned, so that the stages of a pipeline keep the same steps.
    """
    newest: dict[str, int] = {}
    first: dict[tuple[int, int, str], Checkpoint] = {}
    for checkpoint in newest_first:
        part = checkpoint.manifest.part
        version = checkpoint.manifest.version
        last = newest.setdefault(part, version)
        for level in range(1, last.bit_length()):
            if (blocks_ago := (last >> level) - (version >> level)) in (0, 1):
                first[level, blocks_ago, part] = checkpoint
    return [first[key] for key in sorted(first)]


def delete(checkpoint: Checkpoint) -> None:
    """Delete a checkpoint, manifest first so that leftovers are ignored. Raises OSError."""
    checkpoint.manifest_file.unlink(missing_ok=True)
    checkpoint.file.unlink(missing_ok=True)
