"""The quantized formats in which weights may be published, recognized by a config and headers."""

from __future__ import annotations

import math
from collections.abc import Mapping, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, NamedTuple

from murmura.protocols.errors import DataError
from murmura.swarm.inputs.model_files.folder import CONFIG, read_json

FLOATS: Final = {"F32": "float32", "BF16": "bfloat16", "F16": "float16"}
"""By the name in a header."""
ADVICE: Final = (
    "use the model's 16-bit, bitsandbytes NF4, MXFP4 or block-wise FP8 weights, and `murmura new PATH"
    " --lora 16 --base-bits 4` to save memory"
)
BLOCK: Final = 64
"""Values that share a scale in NF4, and in Murmura's int8."""
NF4_SCALES_BLOCK: Final = 256
"""Scales that share a scale, if they are quantized too."""
_WIDENED: Final = "BF16"
_MXFP4_BLOCK: Final = 32
"""Values that share a scale. Each byte has two."""
_ACTIVATION_SCALES: Final = ("activation_scale", ".input_scale")
_NF4_STATE: Final = ".quant_state.bitsandbytes__nf4"
_NF4_STATE_BYTES_MAX: Final = 1024
_NF4_PLAIN: Final = (_NF4_STATE, ".quant_map", ".absmax")
_NF4_NESTED: Final = (*_NF4_PLAIN, ".nested_quant_map", ".nested_absmax")
_CODES_PER_ELEMENT: Final = {"U8": 2, "BF16": 4, "F16": 4, "F32": 8}
"""bitsandbytes can declare its bytes as floats."""


class Entry(NamedTuple):
    """A tensor's type and shape, as in a safetensors header."""

    dtype: str
    shape: tuple[int, ...]
    parts: tuple[str, ...] = ()
    """The keys of its codes and its scales, if it is stored quantized.

    NF4 has its codes, then `_NF4_PLAIN` or `_NF4_NESTED`. Its shape is flat, because no header has it.
    """


@dataclass(frozen=True, slots=True)
class Format:
    method: Literal["mxfp4", "fp8", "nf4"] | None = None
    block: tuple[int, int] | None = None
    """The rows and columns that share an FP8 scale; None for a whole matrix."""

    @classmethod
    def of(cls, folder: Path) -> Format:
        """Interpret a model's untrusted config. Raises DataError for any other quantization."""
        match read_json(folder / CONFIG).get("quantization_config"):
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
            case {"quant_method": "bitsandbytes", "load_in_4bit": True, **settings}:
                if settings.get("bnb_4bit_quant_type") == "nf4":
                    return cls("nf4")
                name = "FP4 from bitsandbytes"
            case {"quant_method": "bitsandbytes"}:
                name = "int8 from bitsandbytes"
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
        if self.method is None:
            return entries
        match_parts = {"fp8": self._fp8, "mxfp4": self._mxfp4, "nf4": self._nf4}[self.method]
        for key in stored:
            name, entry = match_parts(key, stored)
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

    @staticmethod
    def _nf4(key: str, stored: Mapping[str, Entry]) -> tuple[str, Entry]:
        codes = stored[key]
        count = math.prod(codes.shape) * _CODES_PER_ELEMENT.get(codes.dtype, 0)
        blocks, rest = divmod(count, BLOCK)
        match stored.get(key + _NF4_STATE):
            case Entry("U8", (size,)) as state if (
                size <= _NF4_STATE_BYTES_MAX and blocks and not rest
            ):
                common = [state, Entry("F32", (16,))]
                groups = math.ceil(blocks / NF4_SCALES_BLOCK)
                nested = [Entry("U8", (blocks,)), Entry("F32", (256,)), Entry("F32", (groups,))]
                for suffixes, scales in (
                    (_NF4_PLAIN, [Entry("F32", (blocks,))]),
                    (_NF4_NESTED, nested),
                ):
                    parts = [key + suffix for suffix in suffixes]
                    if list(map(stored.get, parts)) == common + scales:
                        return key, Entry(_WIDENED, (count,), (key, *parts))
        return key, codes


def is_supported(key: str, entry: Entry) -> bool:
    """Tell whether a result of `Format.widened` holds values, rather than codes of another format."""
    is_integer = entry.dtype in ("BOOL", "U8", "I8", "I16", "I32", "I64")
    is_weight = key.endswith(("weight", "weight_packed", "_proj", "_blocks"))
    return entry.dtype in (*FLOATS, "F64") or (is_integer and not is_weight)


def widened_keys(keys: Set[str]) -> set[str]:
    """Predict the keys of `Format.widened` from an index, which has no types or shapes."""
    packed = {key.removesuffix("_blocks") for key in keys if key.endswith("_blocks")}
    parts = {name + suffix for name in packed for suffix in ("_blocks", "_scales")}
    scales = ("_scale_inv", *_ACTIVATION_SCALES, *_NF4_NESTED)
    return packed | {key for key in keys - parts if not key.endswith(scales)}
