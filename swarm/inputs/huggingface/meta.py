"""Builds modules without allocating their parameters, while other threads build real ones.

`accelerate.init_empty_weights` patches `nn.Module` for all threads, and an audit builds layers at any
time. `torch.device("meta")` would also drop the buffers, which no file supplies.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

_IS_ACTIVE: Final = ContextVar("meta_parameters", default=False)


@contextmanager
def meta_parameters() -> Iterator[None]:
    """Put the parameters that this thread creates on the meta device."""
    _install_hook()
    token = _IS_ACTIVE.set(True)
    try:
        yield
    finally:
        _IS_ACTIVE.reset(token)


@functools.cache
def _install_hook() -> None:
    """It is never removed, because another thread may be iterating over the hooks."""
    register_module_parameter_registration_hook(_on_meta)  # type: ignore[arg-type]


def _on_meta(module: nn.Module, name: str, parameter: nn.Parameter) -> nn.Parameter | None:
    if not _IS_ACTIVE.get() or parameter.is_meta:
        return None
    return nn.Parameter(parameter.to("meta"), parameter.requires_grad)
