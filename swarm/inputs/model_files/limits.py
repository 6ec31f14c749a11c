"""Limits on what an untrusted model config can make a node allocate, besides the parameters that a run states."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from murmura.protocols.errors import DataError
from murmura.swarm.runtime.system.readings import total_memory_bytes

if TYPE_CHECKING:
    from torch import nn

_INTEGER_LIMITS: Final = (
    (re.compile(r"(num|n)_(\w+_)?layers?"), 1 << 10),
    (re.compile(r"\w*(layers|labels|experts|heads?|blocks|groups|types|steps)"), 1 << 16),
    (re.compile(r"\w*(position|len|window|ctx|theta|base|seed|vocab|limit)\w*"), 1 << 63),
    (re.compile(r".*", re.DOTALL), 1 << 24),
)
"""The first match applies. Config classes build lists as long as their counts."""
_MODULES_MAX: Final = 100_000
_BUFFER_BYTES: Final = 256 << 20
"""Or one byte for every four parameters, if that is more."""
_HEAD_WIDTH_MIN: Final = 8
_FEW_HEADS: Final = 32
_ELEMENT_BYTES: Final = 12
"""A float32 activation, the result of its nonlinearity, and a gradient."""
_MASK_BYTES: Final = 5


def check_integers(value: Any, key: str = "") -> None:
    """Raise ValueError for a size that no real model has, at any depth of a config."""
    if isinstance(value, dict):
        for name, item in value.items():
            check_integers(item, name)
    elif isinstance(value, list):
        for item in value:
            check_integers(item, key)
        if key == "attention_types" and len(value) > _FEW_HEADS:  # nested repetitions multiply
            raise ValueError(f"{key} has more than {_FEW_HEADS} entries")
    elif isinstance(value, int):
        limit = next(most for pattern, most in _INTEGER_LIMITS if pattern.fullmatch(key[-64:]))
        if value > limit:
            raise ValueError(f"{key[:64]!a} is above the limit of {limit:,}")


@contextmanager
def limited_modules() -> Iterator[None]:
    """Raise ValueError when this thread builds too many modules, which cost memory even on the meta device."""
    from torch.nn.modules.module import register_module_module_registration_hook

    thread = threading.get_ident()
    count = 0

    def registered(*_: object) -> None:
        nonlocal count
        if threading.get_ident() == thread and (count := count + 1) > _MODULES_MAX:
            raise ValueError(f"it describes more than {_MODULES_MAX:,} modules")

    with register_module_module_registration_hook(registered):
        yield


def check_buffers(outline: nn.Module) -> None:
    """Raise DataError if a model on the meta device has large tensors that are not parameters."""
    from torch import Tensor

    plain = (v for m in outline.modules() for v in vars(m).values() if isinstance(v, Tensor))
    size = sum(tensor.nbytes for tensor in (*outline.buffers(), *plain))
    limit = max(_BUFFER_BYTES, sum(parameter.numel() for parameter in outline.parameters()) // 4)
    if size > limit:
        raise DataError(
            f"the model's config asks for {size >> 20:,} MB of buffers, and the limit is"
            f" {limit >> 20:,} MB: check max_position_embeddings"
        )


def check_sequence(outline: Any, context: int) -> None:
    """Raise DataError if one layer cannot process one sequence here, for reasons that forecasts cannot see."""
    config = outline.config
    heads = getattr(config, "num_attention_heads", 0)
    heads = heads if isinstance(heads, int) else 0
    if heads > max(_FEW_HEADS, config.hidden_size // _HEAD_WIDTH_MIN):
        raise DataError(f"the model's config has {heads:,} attention heads, too many for its width")
    per_pair = 0
    if config._attn_implementation == "eager":
        per_pair = heads * _ELEMENT_BYTES
    elif getattr(config, "sliding_window", None):
        per_pair = _MASK_BYTES
    in_layers = (p for name, p in outline.named_parameters() if re.search(r"\.\d+\.", name))
    widest = max((size for parameter in in_layers for size in parameter.shape), default=0)
    size = context * (context * per_pair + widest * _ELEMENT_BYTES)
    if size > total_memory_bytes() // 2:
        raise DataError(
            f"one layer of this model needs {size >> 20:,} MB for a sequence of {context:,} tokens,"
            " more than half of this machine's memory: the run needs a smaller model.context"
        )
