"""What the catalogue records about a published checkpoint."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from testkit.catalogue.layouts import shapes_of

_BYTES = {"F32": 4, "BF16": 2, "F16": 2, "F8_E4M3": 1, "U8": 1}
_DTYPES = {"bfloat16": "BF16", "float16": "F16", "float32": "F32"}


class Stored(NamedTuple):
    dtype: str
    shape: tuple[int, ...]

    @property
    def nbytes(self) -> int:
        return _BYTES[self.dtype] * math.prod(self.shape)


class Sources(NamedTuple):
    """Where each kind of fact was checked. None marks facts that are recalled, and unconfirmed."""

    elements: str
    config: str | None = None
    names: str | None = None
    types: str | None = None
    """Of single tensors. The main type is part of the config."""
    files: str | None = None


@dataclass(frozen=True, eq=False)
class Checkpoint:
    name: str
    elements: int
    """The published total, as `counted_elements` defines it."""
    sources: Sources
    config: dict[str, Any]
    """Dimensions and special keys, in the publisher's spelling. Token ids are omitted."""
    shards: int = 1
    shard_name: str = "model-{number:05}-of-{count:05}.safetensors"
    template_file: str | None = "tokenizer_config.json"
    other_files: tuple[str, ...] = ()
    """Those that matter besides config, tokenizer, template, index and shards."""
    dtypes: dict[str, str] = field(default_factory=dict)
    """Exceptions to the config's type, by a pattern for the end of a tensor's name."""
    uncounted: tuple[str, ...] = ()
    """The ends of the names of buffers that the published total omits."""
    stores_tied_head: bool = False
    small: dict[str, Any] = field(default_factory=dict)
    """Settings of the shrunken text model, besides the usual ones."""
    no_pipeline: str = ""
    """Part of the message with which `murmura new` must refuse to split it."""
    has_run: bool = False
    """A benchmark has trained its real weights."""

    @property
    def quantization(self) -> str | None:
        return self.config.get("quantization_config", {}).get("quant_method")

    @property
    def dtype(self) -> str:
        config = self.config.get("text_config", {}) | self.config
        default = "float32" if config["model_type"] == "gpt2" else "bfloat16"
        return _DTYPES[config.get("dtype", config.get("torch_dtype", default))]

    def weight_files(self) -> list[str]:
        if (count := self.shards) == 1:
            return ["model.safetensors"]
        name = self.shard_name.format
        return [name(index=n, number=n + 1, count=count, last=count - 1) for n in range(count)]

    def tensors(self) -> dict[str, Stored]:
        shapes = shapes_of(self.config)
        if self.stores_tied_head:
            shapes["lm_head.weight"] = shapes["model.embed_tokens.weight"]
        return dict(part for item in shapes.items() for part in self._stored(*item))

    def counted_elements(self) -> int:
        """Count like the Hub: with scales, masks and unused layers, but without scalars."""
        return sum(
            math.prod(shape) * (2 if name.endswith("_blocks") else 1)
            for name, (_, shape) in self.tensors().items()
            if shape and not name.endswith(self.uncounted)
        )

    def _stored(self, name: str, shape: tuple[int, ...]) -> Iterator[tuple[str, Stored]]:
        if self.quantization == "mxfp4" and len(shape) == 3:
            experts, inputs, outputs = shape
            yield f"{name}_blocks", Stored("U8", (experts, outputs, inputs // 32, 16))
            yield f"{name}_scales", Stored("U8", (experts, outputs, inputs // 32))
        elif self.quantization == "fp8" and name.endswith("_proj.weight"):
            rows, columns = self.config["quantization_config"]["weight_block_size"]
            yield name, Stored("F8_E4M3", shape)
            yield f"{name}_scale_inv", Stored(self.dtype, (shape[0] // rows, shape[1] // columns))
        else:
            special = (kind for end, kind in self.dtypes.items() if re.search(f"({end})$", name))
            yield name, Stored(next(special, self.dtype), shape)
