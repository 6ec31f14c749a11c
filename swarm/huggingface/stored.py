"""Reads a checkpoint's tensors by their stored names, and widens quantized ones to bfloat16.

The converters of `transformers` need several times their result's memory, so they receive a few rows
at a time.
"""

from __future__ import annotations

import functools
import itertools
import math
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from murmura.protocols.shown import shown
from murmura.swarm.data.errors import DataError
from murmura.swarm.hosting.progress import advance, check_interrupt
from murmura.swarm.model_files.folder import CONFIG, read_json
from murmura.swarm.model_files.formats import ADVICE, FLOATS, Entry, Format, is_supported
from murmura.swarm.model_files.offline import offline
from murmura.swarm.state.tensor_file import TensorReader

_MXFP4_ROWS: Final = 96
"""Widened at once: few enough to stay in the CPU's cache."""


class StoredTensors:
    """Weight files of one model directory. Only reads need more than headers. Raises DataError."""

    def __init__(self, files: Sequence[Path]) -> None:
        self._paths = files
        self._folder = folder = files[0].parent if files else Path()
        self._format = Format.of(read_json(folder / CONFIG) if files else {}, folder)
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
        with reading(self._folder):
            if entry.parts is None:
                return self._files[key].read(key)
            codes_key, scales_key = entry.parts
            codes = self._files[codes_key].read_as(codes_key, torch.uint8)
            scales = self._files[scales_key].read(scales_key)
        values = torch.empty(entry.shape, dtype=torch.bfloat16)
        if self._format.method == "mxfp4":
            _widen_mxfp4(values, codes=codes, scales=scales)
        else:
            _widen_fp8(values, self._format.block_in(entry.shape), codes=codes, scales=scales)
        return values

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
        """Return a tensor of this shape on the meta device."""
        return torch.empty(self.entries[key].shape, device="meta")

    def equal(self, *keys: str) -> bool:
        """Compare two tensors. If they are stored alike, neither is held in memory."""
        first, second = keys
        if self.entries[first] != self.entries[second]:
            return torch.equal(self.read(first), self.read(second))
        with reading(self._folder):
            return all(map(bytes.__eq__, *(self._files[key].chunks(key) for key in keys)))

    def checksum(self, keys: Iterable[str]) -> int:
        """Return a CRC of the stored bytes, which takes far less time than widening them."""
        value = 0
        for part in (part for key in keys for part in self.entries[key].parts or [key]):
            with reading(self._folder):
                for chunk in self._files[part].chunks(part):
                    advance()
                    value = zlib.crc32(chunk, value)
            check_interrupt()
        return value

    def _check(self, key: str) -> None:
        if not is_supported(key, entry := self.entries[key]):
            raise DataError(
                f"the weights in {self._folder} are quantized in an unsupported way"
                f" ({shown(key[:120])} is {entry.dtype}, without scales that fit the config): {ADVICE}"
            )


@contextmanager
def reading(folder: Path) -> Iterator[None]:
    """Turn a failure to read a directory's weights into a DataError."""
    try:
        yield
    except (SafetensorError, OSError) as error:
        raise DataError(f"the weights in {folder} cannot be read: {error}") from error


def _widen_mxfp4(values: Tensor, *, codes: Tensor, scales: Tensor) -> None:
    for expert, row in itertools.product(range(len(codes)), range(0, codes.size(1), _MXFP4_ROWS)):
        advance()
        rows = slice(row, row + _MXFP4_ROWS)
        band = (expert, None, rows)
        values[expert, :, rows] = _mxfp4_converter()(codes[band], scales[band])[0]  # transposes


def _widen_fp8(values: Tensor, block: tuple[int, int], *, codes: Tensor, scales: Tensor) -> None:
    """The library assumes blocks of equal size, so the last one of each row is padded."""
    height, width = block
    rows, columns = values.shape[-2:]
    values, codes = values.view(-1, rows, columns), codes.view(-1, rows, columns)
    scales = scales.float().view(len(values), math.ceil(rows / height), 1, -1)
    for matrix, row in itertools.product(range(len(values)), range(0, rows, height)):
        advance()
        band = (matrix, slice(row, row + height))
        padded = nn.functional.pad(codes[band], (0, -columns % width)).view(torch.float8_e4m3fn)
        parts = {"weight": padded, "weight_scale_inv": scales[matrix, row // height]}
        values[band] = _fp8_converter()(parts)["weight"][:, :columns]


@functools.cache
@offline()
def _mxfp4_converter() -> Any:
    from transformers.integrations.mxfp4 import convert_moe_packed_tensors

    return convert_moe_packed_tensors


@functools.cache
@offline()
def _fp8_converter() -> Any:
    from transformers.integrations.finegrained_fp8 import Fp8Dequantize

    return Fp8Dequantize(None).convert
