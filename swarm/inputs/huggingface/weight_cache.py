"""Keeps quantized weights on disk, because quantizing a large model takes minutes at every resume.

Each weight has one file. Its checksum also covers the original values, so a file that is damaged,
incomplete or from other weights is simply replaced. Writing therefore needs no lock and no sync.
"""

from __future__ import annotations

import logging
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

from murmura.swarm.inputs.huggingface.frozen import FrozenWeight, freeze
from murmura.swarm.inputs.model_files.cache_folder import cache_of
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.state.tensor_file import TensorReader, write_safetensors
from murmura.swarm.runtime.tensors.wire import bytes_of, spec_of

log = logging.getLogger(__name__)

_VERSION: Final = 1
"""Raise it if `freeze` gives other results."""
_RESERVE_BYTES: Final = 1 << 30
"""The cache leaves this free, plus as much as it takes itself."""


class WeightCache:
    """For loading a model or a stage once. Errors of the disk only cost time."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._may_write = True
        self._used_bytes = 0
        with suppress(OSError):
            self._used_bytes = sum(path.stat().st_size for path in folder.iterdir())

    @classmethod
    def of(cls, model_folder: Path) -> WeightCache | None:
        """Return the cache of a model that this process trains."""
        return cls(folder) if (folder := cache_of(model_folder)) else None

    def freeze(self, name: str, read: Callable[[], Tensor], bits: int, *, original: int) -> Tensor:
        """Return `freeze(read(), bits)`. `original` is a checksum of what `read` would use."""
        path = self._folder / f"{name}.{bits}.safetensors"
        with suppress(OSError, SafetensorError, ValueError, struct.error):
            codes, scales, crc = map(TensorReader(path).read, ("codes", "scales", "crc"))
            if crc.tolist() == [checksum(original, codes, scales)]:
                return FrozenWeight(codes, scales)
        frozen = freeze(read(), bits)
        if self._may_write and isinstance(frozen, FrozenWeight) and frozen.scales is not None:
            crc = torch.tensor([checksum(original, frozen.stored, frozen.scales)])
            self._write(path, crc=crc, scales=frozen.scales, codes=frozen.stored)
        return frozen

    def _write(self, path: Path, **tensors: Tensor) -> None:
        size = sum(tensor.nbytes for tensor in tensors.values())
        self._used_bytes += size
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            if shutil.disk_usage(self._folder).free - size < self._used_bytes + _RESERVE_BYTES:
                raise OSError("the disk has too little free space")
            specs = {key: spec_of(tensor) for key, tensor in tensors.items()}
            path.unlink(missing_ok=True)
            with suppress(FileExistsError), path.open("xb") as file:  # workers load concurrently
                write_safetensors(file, specs, iter(tensors.values()), {})
        except OSError as error:
            log.info("further quantized weights are not cached: %s", error)
            self._may_write = False
            with suppress(OSError):
                path.unlink()


def checksum(value: int, *tensors: Tensor) -> int:
    """Continue a CRC. It detects accidents; only this node writes to the run's directory."""
    for tensor in tensors:
        value = zlib.crc32(f"{_VERSION}{tensor.dtype}{list(tensor.shape)}".encode(), value)
        for block in spool.blocks(tensor):
            value = zlib.crc32(bytes_of(block), value)
    return value
