"""Outer methods by name: built in, registered by a script, or installed as an entry point.

A run only names its method. No code comes from the network. Torch is imported only with a method.
"""

from __future__ import annotations

from importlib.metadata import entry_points
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Final, cast

from murmura.swarm.inputs.data.errors import DataError

if TYPE_CHECKING:
    from murmura.swarm.collective.methods.base import OuterMethod

ENTRY_POINT_GROUP: Final = "murmura.methods"
_BUILT_IN: Final = {
    "diloco": "murmura.swarm.collective.methods.diloco:Outer",
    "lion": "murmura.swarm.collective.methods.lion:DistributedLion",
    "one_byte": "murmura.swarm.collective.methods.one_byte:OneByte",
}
_METHODS: Final[dict[str, type[OuterMethod]]] = {}
"""Those that were registered in this process."""


def register_method(name: str, method: type[OuterMethod]) -> None:
    """Make an outer method available to `murmura.DiLoCo(method=name)` in this process.

    Args:
      name: Part of the run's ID. Choose a new one when the method's arithmetic changes.
      method: A subclass of `murmura.OuterMethod`.

    Raises:
      ValueError: Another method has this name.
    """
    from murmura.swarm.collective.methods.base import OuterMethod

    if not issubclass(method, OuterMethod):
        raise TypeError(f"{method!r} is not a subclass of murmura.OuterMethod")
    if name in _BUILT_IN or _METHODS.setdefault(name, method) is not method:
        raise ValueError(f"an outer method named {name!r} exists already")


def check_installed(name: str) -> None:
    """Raise DataError unless a method has this name. Does not load it."""
    if name in _BUILT_IN or name in _METHODS:
        return
    known = {*_BUILT_IN, *_METHODS, *entry_points(group=ENTRY_POINT_GROUP).names}
    if name not in known:
        raise DataError(
            f"collective.method {name!r} is not installed here; available: {', '.join(sorted(known))}."
            " Correct the name, or install the plug-in with pip (see `murmura help methods`)"
        )


def method_named(name: str) -> type[OuterMethod]:
    """Raises DataError."""
    check_installed(name)
    if name in _BUILT_IN:
        return cast("type[OuterMethod]", resolve_name(_BUILT_IN[name]))
    if name not in _METHODS:
        try:
            register_method(name, entry_points(group=ENTRY_POINT_GROUP)[name].load())
        except Exception as error:
            raise DataError(
                f"the installed outer method {name!r} cannot be loaded: {error}"
            ) from error
    return _METHODS[name]
