"""A model's identity: a hash of its trained parameters, whatever their order and file format."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping

import msgpack
from torch import Tensor

from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.tensors.wire import bytes_of, spec_of


def model_hash(parameters: Mapping[str, Tensor]) -> str:
    return _combined({name: _tensor_hash(parameters[name]) for name in parameters})


def checked(parameters: Mapping[str, Tensor], check: Callable[[str], None]) -> Mapping[str, Tensor]:
    """Return parameters whose hash passes `check` before the last of them can be read."""
    if not isinstance(parameters, dict):
        return _CheckedOnDemand(parameters, check)
    check(model_hash(parameters))
    return parameters


class _CheckedOnDemand(Mapping[str, Tensor]):
    """Hashes parameters as they are looked up, so that they are downloaded only once."""

    def __init__(self, parameters: Mapping[str, Tensor], check: Callable[[str], None]) -> None:
        self._parameters = parameters
        self._check = check
        self._hashes: dict[str, bytes] = {}

    def __len__(self) -> int:
        return len(self._parameters)

    def __iter__(self) -> Iterator[str]:
        return iter(self._parameters)

    def __getitem__(self, name: str) -> Tensor:
        tensor = self._parameters[name]
        self._hashes[name] = _tensor_hash(tensor)
        if len(self._hashes) == len(self):
            self._check(_combined(self._hashes))
        return tensor


def _tensor_hash(tensor: Tensor) -> bytes:
    spec = spec_of(tensor)
    digest = hashlib.sha256(msgpack.packb((spec.dtype, spec.shape)))
    for block in spool.blocks(tensor):
        digest.update(bytes_of(block))
    return digest.digest()


def _combined(hashes: Mapping[str, bytes]) -> str:
    return hashlib.sha256(msgpack.packb(sorted(hashes.items()))).hexdigest()
