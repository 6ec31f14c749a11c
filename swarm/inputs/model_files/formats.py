"""The quantized formats in which weights may be published, recognized by a config and headers."""

from __future__ import annotations

import math
from collections.abc import Mapping, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from murmura.protocols.errors import DataError

FLOATS: Final = {"F32": "float32", "BF16": "bfloat16", "F16": "float16"}
"""By the name in a header."""
ADVICE: Final = (
    "use the model's 16-bit, MXFP4 or block-wise FP8 weights, and `murmura new PATH --lora 16"
    " --base-bits 4` to save memory"
)
_WIDENED: Final = "BF16"
_MXFP4_BLOCK: Final = 32
"""Values that share a scale. Each byte has two."""
_ACTIVATION_SCALES: Final = ("activation_scale", ".input_scale")


class Entry(NamedTuple):
    """A tensor's type and shape, as in a safetensors header."""

    dtype: str
    shape: tuple[int, ...]
    parts: tuple[str, str] | None = None
    """The keys of its codes and its scales, if it is stored quantized."""


@dataclass(frozen=True, slots=True)
class Format:
    method: Literal["mxfp4", "fp8"] | None = None
    block: tuple[int, int] | None = None
    """The rows and columns that share an FP8 scale; None for a whole matrix."""

    @classmethod
    def of(cls, config: Mapping[str, Any], folder: Path) -> Format:
        """Interpret an untrusted config. Raises DataError for any other quantization."""
        match config.get("quantization_config"):
            case None:
                return cls()
            case {"quant_method": "mxfp4"}:
                return cls("mxfp4")
            case {"quant_method": "fp8", **settings}:
                match settings.get("weight_block_size", (128, 128)):
                    case None:
                        return cls("fp8")
                    case [int(rows), int(columns)] if rows > 0 and columns > 0:
                        return cls("fp8", (rows, columns))
                name = "an invalid FP8 block size"
            case {"quant_method": str(method)}:
                name = ascii(method[:40])
            case _:
                name = "an unnamed method"
        raise DataError(
            f"the weights in {folder} are quantized with {name}, which is not supported: {ADVICE}"
        )

    def widened(self, stored: Mapping[str, Entry]) -> dict[str, Entry]:
        """Replace codes and scales by the tensors that they encode. Unmatched ones stay."""
        entries = dict(stored)
        for key in stored if self.method else ():
            name, entry = (self._fp8 if self.method == "fp8" else self._mxfp4)(key, stored)
            if entry.parts:
                for part in entry.parts:
                    entries.pop(part, None)
                entries[name] = entry
            elif key.endswith(_ACTIVATION_SCALES):
                del entries[key]
        return entries

    def block_in(self, shape: tuple[int, ...]) -> tuple[int, int]:
        """Return the size of an FP8 matrix's blocks. Those at its edges may be smaller."""
        rows, columns = self.block or shape[-2:]
        return min(rows, shape[-2]), min(columns, shape[-1])

    def _fp8(self, key: str, stored: Mapping[str, Entry]) -> tuple[str, Entry]:
        codes = stored[key]
        scales = stored.get(scales_key := f"{key}_scale_inv")
        shape = codes.shape
        if scales and codes.dtype == "F8_E4M3" and len(shape) > 1 and all(shape):
            rows, columns = self.block_in(shape)
            grid = (*shape[:-2], math.ceil(shape[-2] / rows), math.ceil(shape[-1] / columns))
            is_scalar = math.prod(scales.shape) == math.prod(grid) == 1
            if scales.dtype in FLOATS and (scales.shape == grid or is_scalar):
                return key, Entry(_WIDENED, shape, (key, scales_key))
        return key, codes

    @staticmethod
    def _mxfp4(key: str, stored: Mapping[str, Entry]) -> tuple[str, Entry]:
        name = key.removesuffix("_blocks")
        match stored.get(scales_key := f"{name}_scales"):
            case Entry("U8", (experts, outputs, blocks) as grid) if name != key and all(grid):
                if stored[key] == Entry("U8", (*grid, _MXFP4_BLOCK // 2)):
                    shape = (experts, blocks * _MXFP4_BLOCK, outputs)
                    return name, Entry(_WIDENED, shape, (key, scales_key))
        return key, stored[key]


def is_supported(key: str, entry: Entry) -> bool:
    """Tell whether a result of `Format.widened` holds values, rather than codes of another format."""
    is_integer = entry.dtype in ("BOOL", "U8", "I8", "I16", "I32", "I64")
    is_weight = key.endswith(("weight", "weight_packed", "_proj", "_blocks"))
    return entry.dtype in (*FLOATS, "F64") or (is_integer and not is_weight)


def widened_keys(keys: Set[str]) -> set[str]:
    """Predict the keys of `Format.widened` from an index, which has no types or shapes."""
    packed = {key.removesuffix("_blocks") for key in keys if key.endswith("_blocks")}
    parts = {name + suffix for name in packed for suffix in ("_blocks", "_scales")}
    scales = ("_scale_inv", *_ACTIVATION_SCALES)
    return packed | {key for key in keys - parts if not key.endswith(scales)}
