"""Read a model's weights one tensor at a time, under the names that its network uses."""

from __future__ import annotations

import copy
import functools
import math
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import Any, Final, Protocol, TypeAlias, runtime_checkable

import torch
from torch import Tensor, nn

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.frozen import FrozenWeight, freeze, widened
from murmura.swarm.inputs.huggingface.stored import StoredTensors
from murmura.swarm.inputs.huggingface.weight_cache import WeightCache, checksum
from murmura.swarm.inputs.model_files.formats import BLOCK
from murmura.swarm.runtime.hosting.load_progress import loading

Place: TypeAlias = Callable[[Tensor], Tensor]
_MATRICES_MAX: Final = 8
"""More than an expert has. It bounds the work for untrusted names."""


class Tensors(Protocol):
    def __getitem__(self, name: str) -> Tensor: ...


@runtime_checkable
class _InFiles(Protocol):
    def checksum(self, name: str) -> int: ...

    def keeps_nf4(self, name: str) -> bool: ...

    def nf4(self, name: str) -> FrozenWeight | None: ...


def checksum_of(weights: Tensors, name: str) -> int:
    """Identify a tensor, if possible without converting it."""
    return weights.checksum(name) if isinstance(weights, _InFiles) else checksum(0, weights[name])


def keeps_nf4(weights: Tensors, name: str) -> bool:
    return isinstance(weights, _InFiles) and weights.keeps_nf4(name)


def nf4_of(weights: Tensors, name: str) -> FrozenWeight | None:
    """Return a tensor that is published in NF4, with its own codes and scales."""
    return weights.nf4(name) if isinstance(weights, _InFiles) else None


class Naming:
    """The rules by which `transformers` assigns stored tensors to a whole network."""

    def __init__(self, network: Any) -> None:
        from transformers.conversion_mapping import get_model_conversion_mapping
        from transformers.core_model_loading import WeightConverter, WeightRenaming

        self.rules = rules = get_model_conversion_mapping(network)
        self.converters = [rule for rule in rules if isinstance(rule, WeightConverter)]
        self.state = network.state_dict(keep_vars=True)
        self._renamings = [rule for rule in rules if isinstance(rule, WeightRenaming)]
        self._prefix = network.base_model_prefix

    def target_of(self, key: str) -> tuple[str, str | None]:
        """Return a key's name in the network, or else the key, and the pattern of its converter."""
        from transformers.core_model_loading import rename_source_key

        name, pattern = rename_source_key(
            key, self._renamings, self.converters, self._prefix, self.state
        )
        return (name, pattern) if name in self.state else (key, None)


class Weights:
    """An index of safetensors files. All methods raise DataError.

    Args:
      network: the whole model, whose parameters may be on the meta device. `transformers` knows
        from it which tensors to rename, and which to combine, such as those of experts.
      tied: the files need only one matrix for the embedding and the head.
    """

    def __init__(self, files: Sequence[Path], network: Any, *, tied: bool) -> None:
        from transformers.core_model_loading import dot_natural_key
        from transformers.pytorch_utils import Conv1D

        self._network = network
        self._folder = files[0].parent
        self._stored = StoredTensors(files)
        naming = Naming(network)
        self._converters = {p: rule for rule in naming.converters for p in rule.source_patterns}
        self._sources: dict[str, list[tuple[str, str | None]]] = {}
        """By name in the network: the keys in the files, each with the pattern of its converter."""
        self._shapes = {name: tensor.shape for name, tensor in naming.state.items()}
        modules = network.named_modules()
        self._transposed = {f"{path}.weight" for path, each in modules if isinstance(each, Conv1D)}
        """bitsandbytes stores these as it does other linear layers, with a row for each output."""
        for key in sorted(self._stored.entries, key=dot_natural_key):
            name, pattern = naming.target_of(key)
            self._sources.setdefault(name, []).append((key, pattern))
        ends = [f"{name}.weight" for name in end_names(network)]
        self._stored_ends = [name for name in ends if name in self._sources]
        if tied:
            for found in self._sources.keys() & ends:
                self._sources = dict.fromkeys(ends, self._sources[found]) | self._sources

    def has_own_head(self) -> bool:
        """Tell whether the files have both an embedding and a head, with different values."""
        ends = self._stored_ends
        return len(ends) == 2 and not self._stored.equal(*(self._sources[n][0][0] for n in ends))

    def check(self, names: Iterable[str]) -> None:
        """Check from the headers alone that the files supply these tensors, in the right shapes."""
        self._stored.check()
        found: dict[str, Tensor] = {}
        for name in self._sources.keys() & self._shapes.keys():
            found |= self._converted(name, functools.partial(self._outline, name))
        defaults = self._network._keys_to_ignore_on_load_missing or ()
        aliases = self._network.all_tied_weights_keys
        lacking = []
        for name in names:
            if name in found:
                self._checked(name, found[name])
            elif not any(re.search(default, name) for default in defaults):
                shared = aliases.get(name, name)
                if not any(aliases.get(other, other) == shared for other in found):
                    lacking.append(name)
        refuse_lacking(self._folder, lacking)

    def covers(self, names: Iterable[str]) -> bool:
        """Tell whether each of these tensors can be read by itself."""
        return self._sources.keys() >= set(names)

    def __getitem__(self, name: str) -> Tensor:
        """Read one tensor in its stored type, or in bfloat16 if it is stored quantized."""
        tensor = self._converted(name, self._stored.read)[name]
        if name in self._transposed and self._is_nf4(name):
            tensor = tensor.T
        return self._checked(name, tensor).contiguous()

    def keeps_nf4(self, name: str) -> bool:
        """Tell from the headers whether a tensor is stored in NF4, in rows of whole blocks."""
        if not (name in self._sources and self._is_nf4(name) and len(self._shapes[name]) > 1):
            return False
        return not self._shapes[name][0 if name in self._transposed else -1] % BLOCK

    def nf4(self, name: str) -> FrozenWeight | None:
        """Read a tensor without widening it, if `keeps_nf4`. Experts are stacked like values."""
        if not self.keeps_nf4(name):
            return None
        codes, scales = {}, {}
        for key, _ in self._sources[name]:
            matrix = self._stored.read_nf4(key)
            rows, columns = matrix.shape
            if columns % BLOCK:
                raise self._misfit(f"{key} is {list(matrix.shape)}")
            codes[key], scales[key] = matrix.codes.view(rows, -1), matrix.scales.view(rows, -1)
        parts = (self._converted(name, each.pop)[name].contiguous() for each in (codes, scales))
        weight = FrozenWeight(next(parts), next(parts), transposed=name in self._transposed)
        self._checked(name, weight)
        return weight

    def rows(self, name: str, rows: range) -> Tensor:
        """Read some rows of the embedding or the head."""
        key, pattern = self._sources[name][0]
        return self[name][rows.start : rows.stop] if pattern else self._stored.rows(key, rows)

    def places_of_rows(self, name: str, rows: range) -> list[tuple[Path, range]]:
        """Return the files and bytes that `rows` reads."""
        return [
            place
            for key, pattern in self._sources[name]
            for place in self._stored.places(key, None if pattern else rows)
        ]

    def checksum(self, name: str) -> int:
        return self._stored.checksum(key for key, _ in self._sources[name])

    def _is_nf4(self, name: str) -> bool:
        return all(self._stored.is_nf4(key) for key, _ in self._sources[name])

    def _outline(self, name: str, key: str) -> Tensor:
        """An NF4 matrix is assumed to be as wide as the tensor that it becomes a part of."""
        tensor = self._stored.outline(key)
        columns = math.prod(self._shapes[name][-1:])
        is_divisible = self._stored.is_nf4(key) and columns and not len(tensor) % columns
        return tensor.view(-1, columns) if is_divisible else tensor

    def _checked(self, name: str, tensor: Tensor) -> Tensor:
        if tensor.shape != self._shapes[name]:
            raise self._misfit(f"{name} is {list(tensor.shape)}, not {list(self._shapes[name])}")
        return tensor

    def _converted(self, name: str, read: Callable[[str], Tensor]) -> dict[str, Tensor]:
        """Return a tensor, and any others that are split from the same source."""
        key, pattern = self._sources[name][0]
        if pattern is None:
            return {name: read(key)}
        converter = copy.deepcopy(self._converters[pattern])
        for key, pattern in self._sources[name]:
            converter.add_tensor(name, key, pattern, functools.partial(read, key))
        try:
            found = converter.convert(name, model=self._network, config=self._network.config)
            return {
                n: found[n][0] if isinstance(found[n], list) else found[n] for n in (name, *found)
            }
        # On the meta device, torch may assert that shapes agree.
        except (AssertionError, KeyError, RuntimeError, ValueError) as error:
            refuse_lacking(self._folder, _gaps({key for key, _ in self._sources[name]}))
            raise self._misfit(f"{name}: {error}") from error

    def _misfit(self, reason: str) -> DataError:
        return DataError(f"the weights in {self._folder} do not fit their config: {reason[:200]}")


def _gaps(keys: set[str]) -> list[str]:
    """Return the matrices that some experts of a layer lack, although others have them."""
    parts = [key.rsplit(".", 2) for key in keys if key.count(".") > 1]
    experts = {expert for expert, _, _ in parts}
    matrices = sorted({f"{matrix}.{kind}" for _, matrix, kind in parts})[:_MATRICES_MAX]
    return list({f"{expert}.{matrix}" for expert in experts for matrix in matrices} - keys)


def refuse_lacking(folder: Path, names: Sequence[str]) -> None:
    """Raise DataError if there are any names."""
    if names:
        raise DataError(
            f"the weights in {folder} lack {len(names)} tensors of the model, {min(names)} among them"
        )


@torch.no_grad()
def fill(
    network: Any,
    weights: Tensors,
    frozen_bits: int | None,
    place: Place | None = None,
    cache: WeightCache | None = None,
    *,
    lean: Collection[str] = (),
) -> None:
    """Replace a network's parameters and buffers. Tied parameters stay tied. Raises DataError.

    Args:
      frozen_bits: the most bits that a weight keeps; with None, all are trainable float32.
      place: converts or moves each frozen weight before the next is read.
      lean: the parameters that become bfloat16, without a gradient.
    """

    def read(name: str) -> nn.Parameter:
        if name in lean:
            rounded = weights[name].to(torch.bfloat16, copy=True).contiguous()
            return nn.Parameter(rounded, requires_grad=False)
        if frozen_bits is None:
            return nn.Parameter(weights[name].float())
        bits = bits_of(network, name, frozen_bits)
        frozen = _frozen(weights, name, bits, None if name in ends else cache)
        return nn.Parameter(place(frozen) if place else frozen, requires_grad=False)

    ends = [f"{name}.weight" for name in end_names(network)] if cache else []
    loaded: dict[int, nn.Parameter] = {}
    with loading(sum(parameter.numel() for parameter in network.parameters())) as load:
        for name, old in network.state_dict(keep_vars=True).items():
            if not isinstance(old, nn.Parameter):
                old.copy_(weights[name])
                continue
            if id(old) not in loaded:
                loaded[id(old)] = read(name)
                load.done += old.numel()
            path, _, attribute = name.rpartition(".")
            setattr(network.get_submodule(path), attribute, loaded[id(old)])


def _frozen(weights: Tensors, name: str, bits: int, cache: WeightCache | None) -> Tensor:
    def read() -> Tensor:
        published = nf4_of(weights, name)
        return freeze(weights[name], bits) if published is None else published

    if cache is None or not (cache.is_mapped or (bits < 16 and not keeps_nf4(weights, name))):
        return read()
    return cache.frozen(name, read, bits, original=checksum_of(weights, name))


def bits_of(network: Any, name: str, frozen_bits: int) -> int:
    """Return the most bits that a frozen parameter keeps. Embeddings and routers keep 16."""
    path = name.rpartition(".")[0]
    owner = network.get_submodule(path)
    is_end = isinstance(owner, nn.Embedding) or owner is network.get_output_embeddings()
    is_router = path.endswith((".gate", ".router"))
    return max(16, frozen_bits) if is_end or is_router else frozen_bits


def as_frozen(network: Any, name: str, weight: Tensor, frozen_bits: int) -> Tensor:
    """Return the float32 values that a frozen parameter has in training."""
    return widened(freeze(weight, bits_of(network, name, frozen_bits)))


def end_names(network: Any) -> list[str]:
    """Return the module names of the embedding and the head, as far as a network has them."""
    names = {module: name for name, module in network.named_modules()}
    ends = network.get_input_embeddings(), network.get_output_embeddings()
    return [names[end] for end in ends if end in names]
