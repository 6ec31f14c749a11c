"""The copies on this node's disk, each with its certificate (`swarm.runtime.state.copy_files`)."""

from __future__ import annotations

import base64
import errno
import hashlib
import logging
import os
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, get_args

import msgpack
from safetensors import SafetensorError

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import RunID
from murmura.protocols.learning.validation import Validation
from murmura.protocols.pipeline.copies.messages import Certificate, Copy, Form
from murmura.protocols.pipeline.view import Record
from murmura.protocols.schema import SchemaError, decode, encode
from murmura.swarm.pipeline.copies.compact import is_state_of
from murmura.swarm.pipeline.stage.parts import part_name
from murmura.swarm.runtime.hosting.module import STEP
from murmura.swarm.runtime.state import checkpoint as files
from murmura.swarm.runtime.state.best_files import BestPart
from murmura.swarm.runtime.state.checkpoint import (
    Checkpoint,
    CheckpointManifest,
    CheckpointRefusedError,
)
from murmura.swarm.runtime.state.copy_files import COPIES
from murmura.swarm.runtime.state.files import PARTIAL_SUFFIX, publish, replacing, write_all
from murmura.swarm.runtime.state.manifest import NamedSpec
from murmura.swarm.runtime.state.part import PartFacts
from murmura.swarm.runtime.state.sealed import FileRefusedError, read_sealed, write_sealed
from murmura.swarm.runtime.state.tensor_file import TensorReader
from murmura.swarm.runtime.tensors.wire import check_finite_untrusted, spec_of

log = logging.getLogger(__name__)

_CERTIFICATE_SUFFIX: Final = ".certificate"


@dataclass(frozen=True, slots=True)
class StoredCopy:
    certificate: Certificate
    checkpoint: Checkpoint

    def read(self, offset: int, byte_count: int) -> bytes:
        """Blocks. Raises OSError."""
        with self.checkpoint.file.open("rb") as file:
            file.seek(offset)
            data = file.read(byte_count)
        if len(data) != byte_count:
            raise OSError(errno.EIO, "the file is truncated")
        return data


def facts_of(record: Record, validation: Validation | None = None) -> PartFacts:
    """Return the metadata of the state after a record, or of the best model until then."""
    note = BestPart("", validation).note if validation else bytes(msgpack.packb(encode(record)))
    return PartFacts(epoch=record.epoch, note=note)


class CopyStore:
    """All methods block, and may raise OSError.

    Args:
      folder: The run's directory.
    """

    def __init__(self, folder: Path, run: RunID) -> None:
        self._folder = folder / files.FOLDER / COPIES
        self._run = run

    def scan(self) -> list[StoredCopy]:
        """Return the intact copies, and delete the others so that they are downloaded again."""
        found = []
        for form in get_args(Form):
            for checkpoint in files.scan(self._folder / form, self._run)[0]:
                try:
                    found.append(self._verified(checkpoint))
                except (CheckpointRefusedError, FileRefusedError, SchemaError) as error:
                    log.warning("damaged copy deleted: path=%s reason=%s", checkpoint.file, error)
                    self.delete(checkpoint)
        return found

    def place_for(self, form: Form, byte_count: int) -> Path:
        """Return the directory for a new copy, if that leaves room for this node's checkpoints."""
        folder = self._folder / form
        for path in (self._folder.parent, self._folder, folder):
            path.mkdir(mode=0o700, exist_ok=True)
        if shutil.disk_usage(folder).free < 3 * byte_count:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return folder

    def certify(self, certificate: Certificate, checkpoint: Checkpoint) -> StoredCopy:
        path = checkpoint.file.with_suffix(_CERTIFICATE_SUFFIX)
        write_sealed(path, self._run, encode(certificate))
        return StoredCopy(certificate, checkpoint)

    def delete(self, checkpoint: Checkpoint) -> None:
        """Never raises."""
        with suppress(OSError):
            files.delete(checkpoint)
            checkpoint.file.with_suffix(_CERTIFICATE_SUFFIX).unlink()

    def partial(self, copy: Copy) -> Path:
        """Return the file of a download, which keeps the bytes of an earlier attempt."""
        self.place_for(copy.form, copy.byte_count)
        path = self._folder / f"{copy.stage}-{copy.root.hex()}{PARTIAL_SUFFIX}"
        for other in set(self._folder.glob(f"{copy.stage}-*{PARTIAL_SUFFIX}")) - {path}:
            other.unlink()
        return path

    def accept_untrusted(
        self, partial: Path, certificate: Certificate, parameters: Mapping[str, TensorSpec]
    ) -> StoredCopy:
        """Verify and store a download of a stage with these parameters. Raises RemoteProtocolError."""
        copy = certificate.copy
        try:
            manifest = self._manifest(certificate, _tensors_untrusted(partial, copy, parameters))
        except (RemoteProtocolError, SafetensorError) as error:
            partial.unlink()
            raise RemoteProtocolError(f"invalid copy of stage {copy.stage}: {error}") from error
        checkpoint = Checkpoint(
            self._folder / copy.form / files.folder_name(manifest.part), manifest
        )
        checkpoint.folder.mkdir(mode=0o700, exist_ok=True)
        stored = self.certify(certificate, checkpoint)
        publish(partial, checkpoint.file)
        with replacing(checkpoint.manifest_file) as file:
            write_all(file, files.to_json(manifest))
        return stored

    def _verified(self, checkpoint: Checkpoint) -> StoredCopy:
        sealed = read_sealed(checkpoint.file.with_suffix(_CERTIFICATE_SUFFIX), self._run)
        certificate = decode(Certificate, sealed)
        if certificate.copy.root.hex() != checkpoint.manifest.sha256:
            raise CheckpointRefusedError("its certificate is that of another file")
        files.verify(checkpoint)
        return StoredCopy(certificate, checkpoint)

    def _manifest(
        self, certificate: Certificate, tensors: tuple[NamedSpec, ...]
    ) -> CheckpointManifest:
        copy = certificate.copy
        facts = facts_of(certificate.record, certificate.validation)
        step = (certificate.validation or copy.round).step
        return CheckpointManifest(
            format=files.FORMAT,
            run=str(self._run),
            part=part_name(copy.stage),
            epoch=facts.epoch,
            version=step,
            data_position=step,
            written_unix_s=certificate.made_unix_s,
            file=files.stem_of(facts.epoch, step) + files.TENSORS_SUFFIX,
            byte_count=copy.byte_count,
            sha256=copy.root.hex(),
            tensors=tensors,
            note=base64.b64encode(facts.note).decode(),
        )


def _tensors_untrusted(
    path: Path, copy: Copy, parameters: Mapping[str, TensorSpec]
) -> tuple[NamedSpec, ...]:
    """Check a file's hash, shapes and values, and describe its tensors."""
    with path.open("rb") as file:
        if hashlib.file_digest(file, "sha256").digest() != copy.root:
            raise RemoteProtocolError("it does not match its hash")
    reader = TensorReader(path)
    found = []
    for name in sorted(reader.entries):
        tensor = reader.read(name)
        check_finite_untrusted(tensor, "a tensor")
        found.append(NamedSpec(name, spec_of(tensor).dtype, tuple(tensor.shape)))
    if copy.form == "best":
        fits = {t.name: t.shape for t in found} == {n: spec.shape for n, spec in parameters.items()}
    else:
        fits = is_state_of(found, parameters, is_compact=copy.form == "compact")
    if not fits:
        raise RemoteProtocolError("its tensors are not those of the stage")
    if copy.form != "best" and int(reader.read(STEP)) != copy.round.step:
        raise RemoteProtocolError("it is the state of another step")
    return tuple(found)
