"""What a learner sends to its workers, as plain data."""

from __future__ import annotations

from dataclasses import asdict, astuple, dataclass, replace
from pathlib import Path
from typing import Any, Self

import msgpack
import torch
from torch import Tensor

from murmura.protocols.run import RunSpec
from murmura.protocols.run.spec import run_from_plain
from murmura.swarm.inputs.model_files.cache_folder import CacheFolder
from murmura.swarm.inputs.models.classifier_sizes import SampleShape
from murmura.swarm.runtime.hosting.speedups import NO_SPEEDUPS, Speedups
from murmura.swarm.runtime.tensors.wire import bytes_of
from murmura.swarm.training.learner.batch import Batch, ExampleBatch


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """All that a worker needs to build the learner's model. It never reads the data."""

    run: RunSpec
    seed: int
    sample_shape: SampleShape | None
    """Of a classifier."""
    spare_bytes: int | None
    """Host memory for one device's activations."""
    threads: int
    speedups: Speedups = NO_SPEEDUPS
    weight_cache: CacheFolder | None = None

    def to_plain(self) -> dict[str, Any]:
        cache = self.weight_cache
        return {
            "run": self.run.canonical_bytes(),
            "model_folder": self.run.model.folder,
            "adapters_file": self.run.model.adapters_file,
            "seed": str(self.seed),  # may not fit in 64 bits
            "sample_shape": self.sample_shape and astuple(self.sample_shape),
            "spare_bytes": self.spare_bytes,
            "threads": self.threads,
            "speedups": asdict(self.speedups),
            "weight_cache": cache and [str(cache.path), cache.resident_layers_max],
        }

    @classmethod
    def from_plain(cls, plain: dict[str, Any]) -> Self:
        run = run_from_plain(msgpack.unpackb(plain["run"]))
        shape, cache = plain["sample_shape"], plain["weight_cache"]
        model = run.model.located_at(plain["model_folder"]).with_adapters_at(plain["adapters_file"])
        return cls(
            run=replace(run, model=model),
            seed=int(plain["seed"]),
            sample_shape=shape and SampleShape(*shape),
            spare_bytes=plain["spare_bytes"],
            threads=plain["threads"],
            speedups=Speedups(**plain["speedups"]),
            weight_cache=cache and CacheFolder(Path(cache[0]), cache[1]),
        )


def batch_to_plain(batch: Batch) -> list[Any]:
    tokens_max = batch.tokens_max if isinstance(batch, ExampleBatch) else None
    return [_to_plain(batch.x), _to_plain(batch.y), tokens_max]


def batch_from_plain(plain: list[Any]) -> Batch:
    x = _from_plain(*plain[0])
    y = _from_plain(*plain[1])
    tokens_max = plain[2]
    return Batch(x, y) if tokens_max is None else ExampleBatch(x, y, tokens_max)


def _to_plain(tensor: Tensor) -> list[Any]:
    raw = bytes_of(tensor) if tensor.numel() else b""
    return [str(tensor.dtype).removeprefix("torch."), list(tensor.shape), raw]


def _from_plain(name: str, shape: list[int], raw: bytes) -> Tensor:
    dtype = getattr(torch, name)
    flat = torch.frombuffer(bytearray(raw), dtype=dtype) if raw else torch.empty(0, dtype=dtype)
    return flat.view(shape)
