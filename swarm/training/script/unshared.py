"""Describes everything that affects a model's output but is not averaged with other peers.

That is frozen parameters, buffers, module classes and settings such as a LoRA adapter's scaling.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final

import torch
from torch import Tensor, nn

from murmura.protocols.models.fingerprint import MODULE, TENSOR, Fingerprint
from murmura.swarm.runtime.tensors.wire import bytes_of
from murmura.swarm.training.script.attached import named_parameters
from murmura.swarm.training.script.identity import Named, sample_of, unwrapped
from murmura.swarm.training.script.tensors import FSDP_MODULE, LocalTensors, is_sharded

_CHUNK_ELEMENTS: Final = 1 << 22
_SMALL_ELEMENTS: Final = 1 << 14
_ITEMS_MAX: Final = 128
"""A longer list is data rather than a setting."""
_IRRELEVANT: Final = frozenset(
    {
        "architectures",
        "device",
        "dtype",
        "gradient_checkpointing",
        "hf_device_map",
        "inplace",
        "name_or_path",
        "num_batches_tracked",
        "torch_dtype",
        "training",
        "transformers_version",
        "use_cache",
    }
)
"""Attributes that may differ between machines without changing the function."""
_PRIVATE_SETTINGS: Final = ("_active_adapter", "_disable_adapters")


class UnsharedState:
    """The part of a model that stays local. Used from the script's thread only.

    Args:
      shared: The tensors that are averaged, or that have no effect.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        shared: Named,
        tensors: LocalTensors | None = None,
    ) -> None:
        self._read = (tensors or LocalTensors(optimizer)).read
        self._model = model
        self._optimizer = optimizer
        self._shared = {tensor for _, tensor in shared}
        self._hashes: dict[str, tuple[object, str]] = {}
        self._gathered: dict[str, tuple[str, str]] = {}
        """By sharded tensor: the initial hashes of our shard and of the whole."""

    def fingerprint(self, *, skip: Collection[str] = ()) -> Fingerprint:
        """Describe the current state, except for the names in `skip`."""
        entries = {
            name: TENSOR + self._summary(name, tensor)
            for name, tensor in self._tensors()
            if name not in skip
        }
        entries.update(entry for entry in _settings(self._model) if entry[0] not in skip)
        return entries

    def _tensors(self) -> Iterator[tuple[str, Tensor]]:
        unregistered = (
            (_join(path, name), value)
            for path, module in self._model.named_modules()
            for name, value in _attributes(module)
            if isinstance(value, Tensor) and value.grad_fn is None
        )
        seen = set(self._shared)
        for name, tensor in (
            *self._model.named_parameters(),
            *self._model.named_buffers(),
            *unregistered,
            *named_parameters(self._optimizer),
        ):
            if tensor not in seen and name.rpartition(".")[2] not in _IRRELEVANT:
                seen.add(tensor)
                yield unwrapped(name), tensor

    def _summary(self, name: str, tensor: Tensor) -> str:
        try:
            summary = self._sharded_hash if is_sharded(tensor) else self._cached_hash
            return summary(name, tensor)
        except Exception:  # noqa: BLE001 - tensor subclasses raise anything; training must continue
            return "unreadable"

    @torch.no_grad()
    def _sharded_hash(self, name: str, tensor: Any) -> str:
        """Gather a tensor once. After that, our own shard shows whether it has changed."""
        own = self._cached_hash(name, tensor.to_local())
        if name not in self._gathered and (whole := self._read(tensor)) is not None:
            self._gathered[name] = own, _hash(_real_values(whole))
        initial, of_whole = self._gathered[name]
        return of_whole if own == initial else own

    def _cached_hash(self, name: str, tensor: Tensor) -> str:
        """Hash a tensor, without rereading a large one that shows no sign of change."""
        if tensor.is_meta or nn.parameter.is_lazy(tensor):
            return "without data"
        values = _real_values(tensor)
        if values.numel() <= _SMALL_ELEMENTS or tensor.is_inference():
            return _hash(values)
        # Writes through `.data` do not increment the version, so some elements are compared too.
        stamp = id(tensor), tensor._version, sample_of(values)
        if name not in self._hashes or self._hashes[name][0] != stamp:
            self._hashes[name] = stamp, _hash(values)
        return self._hashes[name][1]


def _real_values(tensor: Tensor) -> Tensor:
    """Return the stored elements of any kind of tensor as a dense, real tensor."""
    tensor = tensor.detach()
    if tensor.layout != torch.strided:
        tensor = tensor.to_sparse(layout=torch.sparse_coo).coalesce().values()
    if tensor.is_quantized:
        return tensor.dequantize()
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


def _hash(tensor: Tensor) -> str:
    """Hash all elements. Floats are rounded to bfloat16, because peers may use different dtypes."""
    dtype = torch.bfloat16 if tensor.is_floating_point() else torch.int64
    digest = hashlib.sha256(repr(tuple(tensor.shape)).encode())
    flat = tensor.reshape(-1)
    for start in range(0, len(flat), _CHUNK_ELEMENTS):
        chunk = flat[start : start + _CHUNK_ELEMENTS]
        digest.update(bytes_of(torch.empty(len(chunk), dtype=dtype, device="cpu").copy_(chunk)))
    return digest.hexdigest()[:12]


def _settings(model: nn.Module) -> Iterator[tuple[str, str]]:
    """Yield the classes of leaf modules, and the plain attributes of modules and their configs."""
    configs: set[int] = set()
    for path, module in model.named_modules():
        if isinstance(module, nn.parallel.DistributedDataParallel):
            continue
        if next(module.children(), None) is None:
            yield unwrapped(_join(path, "__class__")), MODULE + _class_name(module)
        owners: dict[str, object] = {path: module}
        config = vars(module).get("config")
        if id(config) not in configs:
            configs.add(id(config))
            owners[_join(path, "config")] = config
        for prefix, owner in owners.items():
            for name, value in _attributes(owner):
                if (text := _describe(value)) is not None:
                    yield unwrapped(_join(prefix, name)), text


def _class_name(module: nn.Module) -> str:
    """FSDP2 gives a module a subclass of its own class."""
    kind = type(module)
    return (kind.__bases__[-1] if kind.__bases__[0].__name__ == FSDP_MODULE else kind).__name__


def _attributes(owner: object) -> Iterator[tuple[str, object]]:
    for name, value in getattr(owner, "__dict__", {}).items():
        if name in _PRIVATE_SETTINGS or not (name.startswith("_") or name in _IRRELEVANT):
            yield name, value


def _describe(value: object, depth: int = 2) -> str | None:
    """Format a setting, or return `None` if the value is not plain data."""
    match value:
        case None | int():
            return str(value)
        case float():
            return f"{value:.12g}"
        case str():  # may be a path or a token, which must not leave the machine
            return "text " + hashlib.sha256(ascii(value).encode()).hexdigest()[:8]
        case dict() if depth:
            return _describe([value[key] for key in sorted(value, key=str)], depth)
        case list() | tuple() if depth and 0 < len(value) <= _ITEMS_MAX:
            items = [_describe(item, depth - 1) for item in value]
            return None if None in items else " ".join(map(str, items))
        case FunctionType() | BuiltinFunctionType():
            return value.__name__
    return None


def _join(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name
