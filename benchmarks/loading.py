"""Time the work of loading a model: `python -m benchmarks.loading`.

Prints one JSON object of seconds per billion weights. Files are read from the page cache.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
import timeit
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

import torch
from safetensors.torch import save_file
from torch import Tensor

from murmura.swarm.inputs.huggingface.frozen import freeze
from murmura.swarm.inputs.huggingface.quantization import dequantize, quantize
from murmura.swarm.inputs.huggingface.stored import StoredTensors
from murmura.swarm.inputs.huggingface.weight_cache import WeightCache
from murmura.swarm.runtime.hosting.device import find_device

_ROWS: Final = 5760
_COLUMNS: Final = 2880
"""An expert of gpt-oss has a matrix of this size."""
_PRODUCT_ROWS: Final = 360
"""A product on the CPU widens about this many at once."""


def _stored(folder: Path, method: str | None, **tensors: Tensor) -> StoredTensors:
    config = {"quantization_config": method and {"quant_method": method}}
    (folder / "config.json").write_text(json.dumps(config), "utf-8")
    save_file(tensors, path := folder / f"{method}.safetensors")
    return StoredTensors([path])


def _dequantize(parts: list[tuple[Tensor, Tensor]]) -> None:
    for codes, scales in parts:
        dequantize(codes, scales, torch.float32)


def _cases(folder: Path) -> Iterator[tuple[str, Callable[[], object]]]:
    matrix = torch.randn(_ROWS, _COLUMNS).bfloat16()
    for name, bits in (("nf4", 4), ("int8", 8)):
        yield f"quantize_{name}", partial(freeze, matrix, bits)
        parts = [quantize(rows, bits) for rows in torch.split(matrix, _PRODUCT_ROWS)]
        yield f"dequantize_{name}_on_cpu", partial(_dequantize, parts)

    blocks = torch.randint(256, (1, _ROWS, _COLUMNS // 32, 16), dtype=torch.uint8)
    exponents = torch.randint(118, 126, blocks.shape[:-1], dtype=torch.uint8)
    mxfp4 = _stored(folder, "mxfp4", w_blocks=blocks, w_scales=exponents)
    yield "read_mxfp4", partial(mxfp4.read, "w")
    codes = matrix.T.contiguous().to(torch.float8_e4m3fn)
    fp8 = _stored(folder, "fp8", w=codes, w_scale_inv=torch.rand(codes[::128, ::128].shape))
    yield "read_fp8", partial(fp8.read, "w")
    plain = _stored(folder, None, w=matrix)
    yield "read_bfloat16", (read := partial(plain.read, "w"))

    def load(cache: Path) -> None:
        WeightCache(cache).frozen("w", lambda: freeze(read(), 4), 4, original=plain.checksum(["w"]))

    yield "first_load_nf4", lambda: load(Path(tempfile.mkdtemp(dir=folder)))
    yield "cached_load_nf4", lambda: load(folder / "cache")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", default="cpu", help="as for `murmura run`")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--cpu-time", action="store_true", help="for one thread on a busy machine")
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    find_device(options.device)
    clock = time.process_time if options.cpu_time else time.perf_counter
    figures = {}
    with tempfile.TemporaryDirectory() as folder:
        for name, work in _cases(Path(folder)):
            seconds = min(timeit.repeat(work, timer=clock, repeat=4, number=1))
            figures[name] = round(1e9 * seconds / (_ROWS * _COLUMNS), 2)
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
