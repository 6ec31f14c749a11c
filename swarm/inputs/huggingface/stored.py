"""Reads a checkpoint's tensors by their stored names, and widens quantized ones to bfloat16."""

from __future__ import annotations

import math
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from murmura.protocols.shown import shown
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.widening import widen_fp8, widen_mxfp4
from murmura.swarm.inputs.model_files.folder import CONFIG, read_json
from murmura.swarm.inputs.model_files.formats import ADVICE, FLOATS, Entry, Format, is_supported
from murmura.swarm.runtime.hosting.progress import advance, check_interrupt
from murmura.swarm.runtime.state.tensor_file import TensorReader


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
        if self._format.method == "mxfp4":
            return widen_mxfp4(codes=codes, scales=scales)
        return widen_fp8(self._format.block_in(entry.shape), codes=codes, scales=scales)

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
        """Return a CRC of the stored bytes, which takes less time than widening them."""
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
