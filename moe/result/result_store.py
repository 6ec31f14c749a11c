"""The result of a moe run on one node's disk. All functions block.

Under `checkpoints`:
- `final-model/`: a checkpoint without tensors, whose note has the hash of each part.
- `final-model/parts/<hash>.safetensors`: a part's parameters. A node keeps all parts if it has room.
- `setbacks.msgpack`: the training that experts have lost. It outlasts amendments.
"""

from __future__ import annotations

import hashlib
import logging
import shutil
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgpack
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from murmura.moe.planning.final_record import FINAL_PART, FinalNote, note_of
from murmura.protocols.moe.result.messages import FinalModel, Notes, Setback
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.state.checkpoint import (
    FOLDER,
    MANIFEST_SUFFIX,
    TENSORS_SUFFIX,
    CheckpointRefusedError,
    read_manifest,
    stem_of,
)
from murmura.swarm.runtime.state.checkpoint_tensors import write_checkpoint
from murmura.swarm.runtime.state.files import replacing, write_all
from murmura.swarm.runtime.state.final import revision_of
from murmura.swarm.runtime.state.part import PartFacts
from murmura.swarm.runtime.state.sealed import FileRefusedError, read_sealed, write_sealed
from murmura.swarm.runtime.state.tensor_file import header_of
from murmura.swarm.runtime.tensors.wire import bytes_of, spec_of

log = logging.getLogger(__name__)

_EPOCH: Final = 1
"""Keeps the record apart from the files of a full checkpoint of that step, whose epoch is 0."""
_ROOM_FACTOR: Final = 3
"""A copy of the model must leave room for an export, and for the last checkpoints."""


def serialized(parameters: Mapping[str, Tensor]) -> Iterator[memoryview]:
    """Yield the content of a part's file, which depends on the parameters alone."""
    names = sorted(parameters)
    yield memoryview(header_of({name: spec_of(parameters[name]) for name in names}, {}))
    for name in names:
        yield from (bytes_of(block.detach().cpu()) for block in spool.blocks(parameters[name]))


def hash_of(parameters: Mapping[str, Tensor]) -> bytes:
    digest = hashlib.sha256()
    for data in serialized(parameters):
        digest.update(data)
    return digest.digest()


class ResultStore:
    """The files below a run's directory. Writing raises OSError; a damaged file counts as absent."""

    def __init__(self, folder: Path, run: RunSpec) -> None:
        self._run = run
        self._run_folder = folder
        self._folder = folder / FOLDER / FINAL_PART / "parts"
        self._record = self._folder.with_name(stem_of(_EPOCH, run.training.steps) + MANIFEST_SUFFIX)
        self._setbacks = folder / FOLDER / "setbacks.msgpack"

    def read_note(self) -> FinalNote | None:
        try:
            note = note_of(read_manifest(self._record, self._run.run_id))
        except CheckpointRefusedError:
            return None
        return note if note.revision == revision_of(self._run) else None

    def read_model(self) -> FinalModel | None:
        note = self.read_note()
        return note.model if note else None

    def write_model(
        self, model: FinalModel | None, unix_s: float, *, is_disputed: bool = False
    ) -> None:
        """As a checkpoint, the record is in the node's inventory, even if nothing else is."""
        if model is None:
            self._record.unlink(missing_ok=True)
            return
        run = self._run
        note = FinalNote(revision_of(run), model, is_disputed)
        facts = PartFacts(epoch=_EPOCH, note=msgpack.packb(encode(note)))
        folder = self._run_folder / FOLDER
        write_checkpoint(
            folder, run.run_id, FINAL_PART, run.training.steps, {}, facts, now_unix_s=unix_s
        )

    def read_setbacks(self) -> tuple[Setback, ...]:
        try:
            return decode(Notes, read_sealed(self._setbacks, self._run.run_id) or {}).setbacks
        except (FileRefusedError, SchemaError) as error:
            log.error("ignoring the experts' losses: path=%s reason=%s", self._setbacks, error)
            return ()

    def write_setbacks(self, setbacks: tuple[Setback, ...]) -> None:
        self._setbacks.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_sealed(self._setbacks, self._run.run_id, encode(Notes(setbacks)))

    def path(self, part: bytes) -> Path:
        return self._folder / (part.hex() + TENSORS_SUFFIX)

    def present(self, parts: Collection[bytes]) -> set[bytes]:
        return {part for part in parts if self.path(part).exists()}

    def read_part(self, part: bytes) -> Mapping[str, Tensor] | None:
        with suppress(OSError, SafetensorError), self.path(part).open("rb") as file:
            if hashlib.file_digest(file, "sha256").digest() == part:
                return load_file(self.path(part))
        return None

    def write_part(self, part: bytes, parameters: Mapping[str, Tensor]) -> None:
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with replacing(self.path(part)) as file:
            for data in serialized(parameters):
                write_all(file, data)

    def keep_only(self, parts: Collection[bytes]) -> None:
        with suppress(OSError):
            for path in set(self._folder.glob(f"*{TENSORS_SUFFIX}")) - set(map(self.path, parts)):
                path.unlink()

    def has_room(self, byte_count: int) -> bool:
        try:
            return shutil.disk_usage(self._run_folder).free >= _ROOM_FACTOR * byte_count
        except OSError:
            return False
