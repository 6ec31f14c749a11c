"""Large temporary tensors in files, and work on large tensors in blocks of bounded size.

A spooled tensor is an ordinary CPU tensor whose memory is a mapped file. Pages that are touched
stay resident until `release`, which the functions here call as they go. The file has no name, so
it disappears with the last tensor that uses it, even after a crash.
"""

from __future__ import annotations

import logging
import mmap
import tempfile
import threading
import weakref
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, Protocol

import numpy as np
import torch
from torch import Tensor

from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.system.calls import reserve

log = logging.getLogger(__name__)

LARGE_BYTES: Final = 128 << 20
"""Smaller states are copied in memory, which is faster."""
BLOCK_ELEMENTS: Final = 1 << 19
_UNDIVIDED_BLOCKS: Final = 8
_SPARE_SHARES: Final = 4
_FAULT_BYTES: Final = 2 << 20
"""One page fault may map an aligned range of this size."""
_HUGE_PAGES_BYTES: Final = 64 << 20
"""Unlike torch, numpy asks for huge pages, which halves the time to fill a new vector."""

_addresses: Final = weakref.WeakKeyDictionary[mmap.mmap, int]()
_offloaded: Final = weakref.WeakKeyDictionary[torch.UntypedStorage, Path]()
_lock: Final = threading.Lock()


class Sliced(Protocol):
    """A vector that is not one tensor."""

    @property
    def dtype(self) -> torch.dtype: ...
    def __len__(self) -> int: ...
    def __getitem__(self, span: slice, /) -> Tensor: ...


def is_large(byte_count: int) -> bool:
    return byte_count >= LARGE_BYTES


def spare_share(spare_bytes: int) -> int:
    """Return how much of a node's spare memory one cache or staged copy may take."""
    return spare_bytes // _SPARE_SHARES


def spans(elements: int) -> list[slice]:
    """Divide a vector into blocks. A short vector is a single block."""
    if elements <= _UNDIVIDED_BLOCKS * BLOCK_ELEMENTS:
        return [slice(0, elements)]
    starts = range(0, elements, BLOCK_ELEMENTS)
    return [slice(start, min(start + BLOCK_ELEMENTS, elements)) for start in starts]


def blocks(tensor: Tensor) -> Iterator[Tensor]:
    """Yield a tensor's elements in flat blocks, and release each block after its use."""
    flat = tensor.detach().reshape(-1)
    for span in spans(len(flat)):
        yield (block := flat[span])
        release(block)
        advance()


def empty(elements: int, dtype: torch.dtype, folder: Path | None) -> Tensor:
    """Return an uninitialized vector: in a file in `folder` if it is large and fits there."""
    return in_file(elements, dtype, folder if is_large(elements * dtype.itemsize) else None)


def in_file(elements: int, dtype: torch.dtype, folder: Path | None) -> Tensor:
    """Like `empty`, for a vector of any size."""
    byte_count = elements * dtype.itemsize
    if folder is not None:
        try:
            return new_file(byte_count, folder).view(dtype)
        except OSError as error:
            log.warning("temporary state stays in memory: bytes=%d reason=%s", byte_count, error)
    return torch.empty(elements, dtype=dtype)


def new_file(byte_count: int, folder: Path) -> Tensor:
    """Return uninitialized bytes in a file in `folder`. Raises OSError."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryFile(dir=folder) as file:
        reserve(file.fileno(), 0, byte_count, on_block=advance)
        return _register(mmap.mmap(file.fileno(), byte_count))


def offloaded(elements: int, dtype: torch.dtype, folder: Path | None) -> Tensor:
    """Like `empty`. The results of `clone` and `empty_like` for this vector are in `folder` too."""
    vector = empty(elements, dtype, folder)
    if folder is not None:
        _offloaded[vector.untyped_storage()] = folder
    return vector


def empty_like(vector: Tensor, dtype: torch.dtype | None = None) -> Tensor:
    """Like torch's, except for an `offloaded` vector."""
    dtype = dtype or vector.dtype
    if (folder := _folder_of(vector)) is not None:
        return offloaded(len(vector), dtype, folder)
    byte_count = vector.numel() * dtype.itemsize
    if vector.is_cpu and byte_count >= _HUGE_PAGES_BYTES:
        return torch.from_numpy(np.empty(byte_count, np.uint8)).view(dtype).view(vector.shape)
    return torch.empty_like(vector, dtype=dtype)


def _folder_of(vector: Tensor) -> Path | None:
    return _offloaded.get(vector.untyped_storage()) if _offloaded else None


def map_file(path: Path) -> Tensor:
    """Return a file's bytes, which must not be modified. Raises OSError."""
    with path.open("rb") as file:
        return _register(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))


def _register(mapping: mmap.mmap) -> Tensor:
    data = torch.frombuffer(mapping, dtype=torch.uint8)
    with _lock:
        _addresses[mapping] = data.data_ptr()
    return data


def is_mapped(tensor: Tensor) -> bool:
    return _place_of(tensor) is not None


def release(tensor: Tensor) -> None:
    """Drop a spooled tensor's pages from resident memory. Its values stay. Ignores other tensors."""
    if place := _place_of(tensor):
        mapping, offset = place
        start = max(0, offset - offset % mmap.PAGESIZE - _FAULT_BYTES)
        end = min(len(mapping), offset + tensor.nbytes + _FAULT_BYTES)
        mapping.madvise(mmap.MADV_DONTNEED, start, end - start)


def _place_of(tensor: Tensor) -> tuple[mmap.mmap, int] | None:
    if not _addresses or not tensor.is_cpu:
        return None
    with _lock:
        mappings = list(_addresses.items())
    pointer = tensor.data_ptr()
    return next(((m, pointer - at) for m, at in mappings if 0 <= pointer - at < len(m)), None)


@torch.no_grad()
def copy_into(target: Tensor, source: Tensor) -> None:
    """Copy between tensors of the same shape, either of which may be spooled."""
    if target.numel() <= BLOCK_ELEMENTS or not target.is_contiguous():
        target.copy_(source)
        release(source)
        release(target)
        advance()
        return
    for place, block in zip(blocks(target), blocks(source), strict=True):
        place.copy_(block)


def clone(vector: Tensor | Sliced, folder: Path | None) -> Tensor:
    """Return a CPU copy of a vector (n,), spooled if it is large."""
    if not isinstance(vector, Tensor):
        return gathered(vector, empty(len(vector), vector.dtype, folder))
    copied = empty_like(vector) if _folder_of(vector) else empty(len(vector), vector.dtype, folder)
    copy_into(copied, vector)
    return copied


def gathered(vector: Tensor | Sliced, out: Tensor) -> Tensor:
    """Copy a vector (n,) to `out`, block by block, and return that."""
    for span in spans(len(vector)):
        copy_into(out[span], vector[span])
    return out


def staged(tensor: Tensor) -> Tensor:
    """Return a copy of any tensor in host memory."""
    copied = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    copy_into(copied, tensor)
    return copied


class SpooledTensors(dict[str, Tensor]):
    """Named tensors for code that looks up one at a time: each lookup releases the previous one."""

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        super().__init__(tensors)
        self._previous: Tensor | None = None

    def __getitem__(self, name: str) -> Tensor:
        if self._previous is not None:
            release(self._previous)
        self._previous = tensor = super().__getitem__(name)
        return tensor
