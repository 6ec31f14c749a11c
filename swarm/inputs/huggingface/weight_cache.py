"""Keeps quantized weights on disk, because quantizing a large model takes minutes at every resume.

A streamed model maps these files instead of reading them, and has its 16-bit layers here too.

Each weight has one file. Its checksum also covers the original values, so a file that is damaged,
incomplete or from other weights is simply replaced. Writing therefore needs no lock and no sync.
"""

from __future__ import annotations

import logging
import secrets
import shutil
import struct
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import torch
from safetensors import SafetensorError
from torch import Tensor

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.frozen import FrozenWeight
from murmura.swarm.inputs.model_files.cache_folder import RESERVE_BYTES, cache_of, cached_bytes
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.state.tensor_file import TensorReader, write_safetensors
from murmura.swarm.runtime.tensors.wire import bytes_of, spec_of

log = logging.getLogger(__name__)

_VERSION: Final = 1
"""Raise it if `freeze` gives other results."""


class WeightCache:
    """For loading a model or a stage once. Errors of the disk only cost time, unless it is mapped."""

    def __init__(self, folder: Path, *, is_mapped: bool = False) -> None:
        self._folder = folder
        self.is_mapped = is_mapped
        self._may_write = True
        self._used_bytes = cached_bytes(folder)

    @classmethod
    def of(cls, model_folder: Path, layers: int) -> WeightCache | None:
        """Return the cache for loading this many layers of a model that this process trains."""
        folder = cache_of(model_folder)
        return cls(folder.path, is_mapped=folder.maps(layers)) if folder else None

    def frozen(self, name: str, read: Callable[[], Tensor], bits: int, *, original: int) -> Tensor:
        """Return what `read` would, from the cache if possible. Raises DataError.

        Args:
          read: returns the weight in at most `bits` bits.
          original: a checksum of what `read` would use.
        """
        path = self._folder / f"{name}.{min(bits, 16)}.safetensors"
        with suppress(OSError, SafetensorError, KeyError, RuntimeError, ValueError, struct.error):
            crc, weight = self._read(path)
            if crc == checksum(original, *_tensors(weight).values()):
                return weight
        frozen = read()
        if not (isinstance(frozen, FrozenWeight) and self._takes(frozen)):
            return frozen
        try:
            self._write(path, frozen, original)
            return self._read(path)[1] if self.is_mapped else frozen
        except OSError as error:
            if self.is_mapped:
                raise DataError(
                    f"the model's layers do not fit in memory, and {self._folder} cannot take them: {error}"
                ) from error
            log.info("further quantized weights are not cached: %s", error)
            self._may_write = False
            return frozen

    def _takes(self, weight: FrozenWeight) -> bool:
        is_useful = self.is_mapped or weight.scales is not None
        return self._may_write and is_useful and not weight.transposed

    def _read(self, path: Path) -> tuple[int, FrozenWeight]:
        reader = TensorReader(path)
        names = [name for name in ("codes", "scales") if name in reader.entries]
        stored, *scales = reader.mapped(names) if self.is_mapped else map(reader.read, names)
        return int(reader.read("crc")), FrozenWeight(stored, next(iter(scales), None))

    def _write(self, path: Path, weight: FrozenWeight, original: int) -> None:
        """Workers load concurrently, and may have mapped the file that this replaces."""
        tensors = _tensors(weight)
        crc = torch.tensor([checksum(original, *tensors.values())])
        tensors = {"crc": crc, **dict(reversed(tensors.items()))}  # each is then aligned
        size = sum(tensor.nbytes for tensor in tensors.values())
        self._used_bytes += size
        self._folder.mkdir(mode=0o700, exist_ok=True)
        reserve = RESERVE_BYTES + (0 if self.is_mapped else self._used_bytes)
        if shutil.disk_usage(self._folder).free - size < reserve:
            raise OSError("the disk has too little free space")
        specs = {key: spec_of(tensor) for key, tensor in tensors.items()}
        partial = path.with_name(f"{secrets.token_hex(8)}.{path.name}")
        try:
            with partial.open("xb") as file:
                write_safetensors(file, specs, iter(tensors.values()), {})
            partial.replace(path)
        finally:
            partial.unlink(missing_ok=True)


def _tensors(weight: FrozenWeight) -> dict[str, Tensor]:
    scales = {} if weight.scales is None else {"scales": weight.scales}
    return {"codes": weight.stored, **scales}


def checksum(value: int, *tensors: Tensor) -> int:
    """Continue a CRC. It detects accidents; only this node writes to the run's directory."""
    for tensor in tensors:
        value = zlib.crc32(f"{_VERSION}{tensor.dtype}{list(tensor.shape)}".encode(), value)
        for block in spool.blocks(tensor):
            value = zlib.crc32(bytes_of(block), value)
    return value
