"""Saves and loads a checkpoint's tensors as one safetensors file next to its manifest.

The file is streamed from the tensors' memory, so no second copy is needed. Writing and hashing
release the GIL, so the event loop and the compute thread keep running.
"""

from __future__ import annotations

import base64
import hashlib
import itertools
import json
import secrets
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import RunID
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.state.checkpoint import (
    FORMAT,
    TENSORS_SUFFIX,
    Checkpoint,
    CheckpointManifest,
    CheckpointRefusedError,
    folder_name,
    stem_of,
    to_json,
    verify,
)
from murmura.swarm.runtime.state.files import PARTIAL_SUFFIX, publish, replacing, write_all
from murmura.swarm.runtime.state.manifest import NamedSpec
from murmura.swarm.runtime.state.part import PartFacts
from murmura.swarm.runtime.state.snapshot import Packed
from murmura.swarm.runtime.state.tensor_file import header_of
from murmura.swarm.runtime.system.calls import flush
from murmura.swarm.runtime.tensors.wire import bytes_of, check_finite_untrusted, spec_of

_UNSYNCED_BYTES_MAX: Final = 128 << 20
"""A single sync of many gigabytes would look like a hang."""


def write_checkpoint(
    folder: Path,
    run: RunID,
    part: str,
    version: int,
    tensors: Mapping[str, Tensor],
    facts: PartFacts,
    *,
    now_unix_s: float,
) -> Checkpoint:
    """Write a part's state under `folder`, atomically and durably. Raises OSError."""
    return Draft(folder, run, part, version, tensors).commit(facts, now_unix_s=now_unix_s)


class Draft:
    """A checkpoint's tensors, written under a temporary name. Raises OSError.

    The tensors may change once it is constructed. Call `commit`, which waits for the disk, or `discard`.
    """

    def __init__(
        self, folder: Path, run: RunID, part: str, version: int, tensors: Mapping[str, Tensor]
    ) -> None:
        self._run = str(run)
        self._part = part
        self._version = version
        self._specs = {name: spec_of(tensors[name]) for name in sorted(tensors)}
        self._path = folder / folder_name(part) / (secrets.token_hex(8) + PARTIAL_SUFFIX)
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        header = _header(self._specs, self._run, part, version)
        try:
            with self._path.open("wb", buffering=0) as file:
                self._byte_count, self._sha256 = _write_safetensors(file, header, tensors)
        except BaseException:
            self.discard()
            raise

    def commit(self, facts: PartFacts, *, now_unix_s: float) -> Checkpoint:
        """Make it a checkpoint. Raises OSError."""
        manifest = CheckpointManifest(
            format=FORMAT,
            run=self._run,
            part=self._part,
            epoch=facts.epoch,
            version=self._version,
            data_position=self._version if facts.data_position is None else facts.data_position,
            written_unix_s=now_unix_s,
            file=stem_of(facts.epoch, self._version) + TENSORS_SUFFIX,
            byte_count=self._byte_count,
            sha256=self._sha256,
            tensors=tuple(NamedSpec(name, s.dtype, s.shape) for name, s in self._specs.items()),
            note=base64.b64encode(facts.note).decode(),
        )
        checkpoint = Checkpoint(self._path.parent, manifest)
        try:
            publish(self._path, checkpoint.file)
        finally:
            self.discard()
        with replacing(checkpoint.manifest_file) as file:
            write_all(file, to_json(manifest))
        return checkpoint

    def discard(self) -> None:
        """Delete the temporary file, if it still exists."""
        with suppress(OSError):
            self._path.unlink()


def _write_safetensors(
    file: BinaryIO, header: bytes, tensors: Mapping[str, Tensor]
) -> tuple[int, str]:
    """Write the tensors in the order of their names; return the file's size and SHA-256."""
    blocks = (bytes_of(block) for name in sorted(tensors) for block in spool.blocks(tensors[name]))
    digest = hashlib.sha256()
    written = 0
    for data in itertools.chain([memoryview(header)], blocks):
        write_all(file, data)
        digest.update(data)
        written += len(data)
        if written % _UNSYNCED_BYTES_MAX < len(data):
            flush(file.fileno())
    return written, digest.hexdigest()


def _header(specs: Mapping[str, TensorSpec], run: str, part: str, version: int) -> bytes:
    """Return the start of a safetensors file whose tensors follow in the order of `specs`."""
    about = {"run": run, "part": part, "version": version}
    return header_of(specs, {"murmura": json.dumps(about, sort_keys=True)})


def load_checkpoint(
    checkpoint: Checkpoint, expected: Mapping[str, TensorSpec] | None
) -> dict[str, Tensor]:
    """Verify and load one. Raises CheckpointRefusedError.

    The tensors of a large one stay in its file (`swarm.runtime.hosting.spool`) and must not be modified.

    Args:
      expected: what the part needs; None takes what the manifest says.
    """
    manifest = checkpoint.manifest
    listed = {tensor.name: tensor.spec for tensor in manifest.tensors}
    if expected is not None and dict(expected) != listed:
        odd = sorted(
            name
            for name in listed.keys() | expected.keys()
            if listed.get(name) != expected.get(name)
        )
        raise CheckpointRefusedError(
            f"its tensors have other names, shapes or dtypes than {manifest.part} needs; the first is {odd[0][:80]!r}"
        )
    verify(checkpoint)
    try:
        if spool.is_large(manifest.byte_count) and (packed := _mapped(checkpoint, listed)):
            return packed.unpack_untrusted()
        tensors = load_file(checkpoint.file)
    except RemoteProtocolError as error:
        raise CheckpointRefusedError(str(error)) from error
    except (SafetensorError, OSError) as error:
        raise CheckpointRefusedError(f"not a safetensors file: {error}") from error
    if {name: spec_of(tensor) for name, tensor in tensors.items()} != listed:
        raise CheckpointRefusedError("its file does not have the tensors that its manifest lists")
    try:
        for name, tensor in tensors.items():
            check_finite_untrusted(tensor, name)
    except RemoteProtocolError as error:
        raise CheckpointRefusedError(str(error)) from error
    return tensors


def _mapped(checkpoint: Checkpoint, specs: Mapping[str, TensorSpec]) -> Packed | None:
    """Map the file, if it has exactly the layout that `Draft` writes for its manifest."""
    manifest = checkpoint.manifest
    header = _header(specs, manifest.run, manifest.part, manifest.version)
    data = spool.map_file(checkpoint.file)
    size = len(header) + sum(tensor.spec.byte_count for tensor in manifest.tensors)
    if len(data) != size or bytes_of(data[: len(header)]) != header:
        return None
    return Packed(manifest.tensors, data[len(header) :])
