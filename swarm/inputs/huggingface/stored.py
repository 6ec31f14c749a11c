"""Reads a checkpoint's tensors by their stored names, and widens quantized ones to bfloat16."""

from __future__ import annotations

import json
import math
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from murmura.protocols.shown import shown
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.quantization import dequantize
from murmura.swarm.inputs.huggingface.widening import widen_fp8, widen_mxfp4
from murmura.swarm.inputs.model_files.formats import (
    ADVICE,
    BLOCK,
    FLOATS,
    NF4_SCALES_BLOCK,
    Entry,
    Format,
    is_supported,
)
from murmura.swarm.runtime.hosting.progress import advance, check_interrupt
from murmura.swarm.runtime.state.tensor_file import TensorReader


class Nf4Matrix(NamedTuple):
    """Its codes and scales are flat, since a block may continue in the next row."""

    codes: Tensor
    scales: Tensor
    shape: tuple[int, int]


class StoredTensors:
    """Weight files of one model directory. Only reads need more than headers. Raises DataError."""

    def __init__(self, files: Sequence[Path]) -> None:
        self._paths = files
        self._folder = folder = files[0].parent if files else Path()
        self._format = Format.of(folder) if files else Format()
        with reading(folder):
            self._files = {key: file for file in map(TensorReader, files) for key in file.entries}
        headers = ((key, file.entries[key]) for key, file in self._files.items())
        stored = {key: Entry(header["dtype"], tuple(header["shape"])) for key, header in headers}
        self.entries = self._format.widened(stored)
        """What `read` returns for each key."""

    def check(self) -> None:
        """Refuse unsupported formats. It needs all files: scales may be in another than their codes."""
        for key in self.entries:
            self._check(key)

    def main_dtype(self) -> str:
        """Return the type of most values, or float32."""
        counts = Counter({"F32": 0})
        for entry in self.entries.values():
            counts[entry.dtype] += math.prod(entry.shape)
        return FLOATS.get(counts.most_common(1)[0][0], "float32")

    def read(self, key: str) -> Tensor:
        check_interrupt()
        self._check(key)
        entry = self.entries[key]
        if self.is_nf4(key):
            codes, scales, shape = self.read_nf4(key)
            return dequantize(codes, scales, torch.bfloat16).view(shape)
        with reading(self._folder):
            if not entry.parts:
                return self._files[key].read(key)
            codes_key, scales_key = entry.parts
            codes = self._files[codes_key].read_as(codes_key, torch.uint8)
            scales = self._files[scales_key].read(scales_key)
        if self._format.method == "mxfp4":
            return widen_mxfp4(codes=codes, scales=scales)
        return widen_fp8(self._format.block_in(entry.shape), codes=codes, scales=scales)

    def is_nf4(self, key: str) -> bool:
        return self._format.method == "nf4" and bool(self.entries[key].parts)

    def read_nf4(self, key: str) -> Nf4Matrix:
        """Return a matrix without widening it. Its scales are those that bitsandbytes computes."""
        check_interrupt()
        shape, offset = self._nf4_state(key)
        _, _, _, *scale_keys = self.entries[key].parts
        with reading(self._folder):
            codes = self._files[key].read(key).flatten().view(torch.uint8)
            scales, *nested = (self._files[part].read(part) for part in scale_keys)
        if nested:
            levels, factors = nested
            factors = factors.repeat_interleave(NF4_SCALES_BLOCK)[: len(scales)]
            scales = levels[scales.long()].mul_(factors).add_(offset)
        if not scales.isfinite().all():
            raise self._unsupported(key, "has scales that are not finite")
        return Nf4Matrix(codes, scales, shape)

    def shape(self, key: str) -> tuple[int, ...]:
        """Return the shape that `read` gives. For NF4, that needs more than the header."""
        return self._nf4_state(key)[0] if self.is_nf4(key) else self.entries[key].shape

    def rows(self, key: str, rows: range) -> Tensor:
        """Return some rows of a matrix. Only a quantized one is read whole."""
        if self.entries[key].parts:
            return self.read(key)[rows.start : rows.stop]
        with reading(self._folder):
            return self._files[key].read(key, rows)

    def places(self, key: str, rows: range | None = None) -> list[tuple[Path, range]]:
        """Return the files and bytes that a tensor is read from, or some of its rows."""
        if parts := self.entries[key].parts:
            return [self._files[part].place_of(part) for part in parts]
        return [self._files[key].place_of(key, rows)]

    def read_all(self) -> dict[str, Tensor]:
        """Return all supported tensors. Those that need no widening are memory-mapped."""
        with reading(self._folder):
            mapped = {key: t for path in self._paths for key, t in load_file(path).items()}
        return {
            key: self.read(key) if entry.parts else mapped[key]
            for key, entry in self.entries.items()
            if is_supported(key, entry)
        }

    def outline(self, key: str) -> Tensor:
        """Return a tensor on the meta device, with the shape in `entries`."""
        return torch.empty(self.entries[key].shape, device="meta")

    def equal(self, *keys: str) -> bool:
        """Compare two tensors. If they are stored alike, neither is held in memory."""
        first, second = keys
        if self.entries[first] != self.entries[second]:
            return torch.equal(self.read(first), self.read(second))
        with reading(self._folder):
            return all(map(bytes.__eq__, *(self._files[key].chunks(key) for key in keys)))

    def checksum(self, keys: Iterable[str]) -> int:
        """Return a CRC of the stored bytes, which takes less time than widening them."""
        value = 0
        for part in (part for key in keys for part in self.entries[key].parts or [key]):
            with reading(self._folder):
                for chunk in self._files[part].chunks(part):
                    advance()
                    value = zlib.crc32(chunk, value)
            check_interrupt()
        return value

    def _nf4_state(self, key: str) -> tuple[tuple[int, int], float]:
        """Return a matrix's shape, and the offset of its scales if they are quantized."""
        _, (count,), (_, state_key, *_) = self.entries[key]
        with reading(self._folder):
            text = b"".join(self._files[state_key].chunks(state_key))
        with suppress(ValueError, RecursionError):
            match json.loads(text):
                case {"quant_type": "nf4", "shape": [int(rows), int(columns)], **state} if (
                    rows > 0
                    and rows * columns == count
                    and state.get("blocksize") == BLOCK
                    and state.get("nested_blocksize", NF4_SCALES_BLOCK) == NF4_SCALES_BLOCK
                    and isinstance(offset := state.get("nested_offset", 0.0), float)
                ):
                    return (int(rows), int(columns)), offset
        raise self._unsupported(key, "has a quant_state that does not fit its codes")

    def _check(self, key: str) -> None:
        if not is_supported(key, entry := self.entries[key]):
            raise self._unsupported(key, f"is {entry.dtype}, without scales that fit the config")

    def _unsupported(self, key: str, problem: str) -> DataError:
        return DataError(
            f"the weights in {self._folder} are quantized in an unsupported way"
            f" ({shown(key[:120])} {problem}): {ADVICE}"
        )


@contextmanager
def reading(folder: Path) -> Iterator[None]:
    """Turn a failure to read a directory's weights into a DataError."""
    try:
        yield
    except (SafetensorError, OSError) as error:
        raise DataError(f"the weights in {folder} cannot be read: {error}") from error
