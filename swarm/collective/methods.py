"""Outer methods by name: built in, registered by a script, or installed as an entry point.

A run only names its method. No code comes from the network.
"""

from __future__ import annotations

from importlib.metadata import entry_points
from typing import Final

from murmura.swarm.collective.lion import DistributedLion
from murmura.swarm.collective.method import OuterMethod
from murmura.swarm.collective.one_byte import OneByte
from murmura.swarm.collective.outer import Outer
from murmura.swarm.data.errors import DataError

ENTRY_POINT_GROUP: Final = "murmura.methods"
_METHODS: Final[dict[str, type[OuterMethod]]] = {
    "diloco": Outer,
    "lion": DistributedLion,
    "one_byte": OneByte,
}


def register_method(name: str, method: type[OuterMethod]) -> None:
    """Make an outer method available to `murmura.DiLoCo(method=name)` in this process.

    Args:
      name: Part of the run's ID. Choose a new one when the method's arithmetic changes.
      method: A subclass of `murmura.OuterMethod`.

    Raises:
      ValueError: Another method has this name.
    """
    if not issubclass(method, OuterMethod):
        raise TypeError(f"{method!r} is not a subclass of murmura.OuterMethod")
    if _METHODS.setdefault(name, method) is not method:
        raise ValueError(f"an outer method named {name!r} exists already")


def method_named(name: str) -> type[OuterMethod]:
    """Raises DataError."""
    if name in _METHODS:
        return _METHODS[name]
    installed = entry_points(group=ENTRY_POINT_GROUP)
    if name not in installed.names:
        known = ", ".join(sorted({*_METHODS, *installed.names}))
        raise DataError(f"collective.method {name!r} is not installed here; available: {known}")
    try:
        register_method(name, installed[name].load())
    except Exception as error:
        raise DataError(f"the installed outer method {name!r} cannot be loaded: {error}") from error
    return _METHODS[name]
