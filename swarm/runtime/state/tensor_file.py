"""Write and read safetensors files in blocks.

The library's writer needs all tensors at once. Its readers map the file, which counts as resident
memory, or hold the GIL for a whole tensor, which stops the event loop.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO, Final

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.state.files import write_all
from murmura.swarm.runtime.tensors.wire import bytes_of, spec_of

_DTYPES: Final = {
    "float32": "F32",
    "float16": "F16",
    "bfloat16": "BF16",
    "float64": "F64",
    "int8": "I8",
    "int16": "I16",
    "int32": "I32",
    "int64": "I64",
    "uint8": "U8",
    "bool": "BOOL",
}
_NAMES: Final = {code: name for name, code in _DTYPES.items()}


def dtype_of(code: str) -> torch.dtype:
    """Return the type that a header names. Raises KeyError."""
    dtype: torch.dtype = getattr(torch, _NAMES[code])
    return dtype


def header_of(specs: Mapping[str, TensorSpec], metadata: Mapping[str, str]) -> bytes:
    """Return the start of a file whose tensors follow in the order of `specs`."""
    header: dict[str, Any] = {"__metadata__": dict(metadata)}
    offset = 0
    for name, spec in specs.items():
        header[name] = {
            "dtype": _DTYPES[spec.dtype],
            "shape": list(spec.shape),
            "data_offsets": [offset, offset + spec.byte_count],
        }
        offset += spec.byte_count
    raw = json.dumps(header, separators=(",", ":")).encode()
    raw += b" " * (-len(raw) % 8)  # the data begins at a multiple of 8
    return struct.pack("<Q", len(raw)) + raw


def write_safetensors(
    file: BinaryIO,
    specs: Mapping[str, TensorSpec],
    tensors: Iterator[Tensor],
    metadata: Mapping[str, str],
) -> None:
    """Write a file, taking one tensor from the iterator for each spec. Raises OSError."""
    write_all(file, header_of(specs, metadata))
    for name, spec in specs.items():
        tensor = next(tensors)
        if spec_of(tensor) != spec:
            raise LocalProtocolError(f"{name} is {spec_of(tensor)}, but the header says {spec}")
        for block in spool.blocks(tensor.contiguous()):
            write_all(file, bytes_of(block))


class TensorReader:
    """One file, whose header the library has validated. Raises SafetensorError and OSError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with safe_open(path, framework="pt", backend="pread"), path.open("rb") as file:
            self.entries = json.loads(file.read(struct.unpack("<Q", file.read(8))[0]))
            self._data_start = file.tell()
        self.entries.pop("__metadata__", None)

    def read(self, name: str, rows: range | None = None) -> Tensor:
        entry = self.entries.get(name)
        if entry is None or entry["dtype"] not in _NAMES:
            raise SafetensorError(f"{name} is missing, or of an unsupported type")
        return self.read_as(name, dtype_of(entry["dtype"]), rows)

    def read_as(self, name: str, dtype: torch.dtype, rows: range | None = None) -> Tensor:
        """Interpret a tensor's bytes as a type of the same size."""
        shape = self.entries[name]["shape"]
        tensor = torch.empty(shape if rows is None else [len(rows), *shape[1:]], dtype=dtype)
        with self._path.open("rb") as file:
            file.seek(self.place_of(name, rows)[1].start)
            for block in spool.blocks(tensor):
                if file.readinto(block.view(torch.uint8).numpy().data) != block.nbytes:
                    raise SafetensorError(f"the file ends within {name}")
        return tensor

    def mapped(self, names: Iterable[str]) -> list[Tensor]:
        """Return read-only tensors that stay in the file. Raises KeyError if one is missing."""
        data = spool.map_file(self._path)
        found = []
        for name in names:
            entry, span = self.entries[name], self.place_of(name)[1]
            values = data[span.start : span.stop].view(dtype_of(entry["dtype"]))
            found.append(values.view(entry["shape"]))
        return found

    def place_of(self, name: str, rows: range | None = None) -> tuple[Path, range]:
        """Return the file and the bytes of a tensor, or of consecutive rows of it."""
        entry = self.entries[name]
        span = range(*(self._data_start + offset for offset in entry["data_offsets"]))
        if rows is None:
            return self._path, span
        size = len(span) // entry["shape"][0]
        return self._path, span[rows.start * size : rows.stop * size]

    def chunks(self, name: str, size: int = 1 << 20) -> Iterator[bytes]:
        """Yield a tensor's bytes."""
        start, stop = self.entries[name]["data_offsets"]
        with self._path.open("rb") as file:
            file.seek(self._data_start + start)
            for offset in range(start, stop, size):
                yield file.read(min(size, stop - offset))
