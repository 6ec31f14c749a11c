"""What the tables `[data]` and `[model]` share: each is a union of settings classes, tagged by `kind`."""

from __future__ import annotations

from typing import ClassVar, TypeVar

SettingsT = TypeVar("SettingsT")


class KindSettings:
    """Other code reads what a kind declares, and never asks which kind it is.

    Declarations are not keys of the run file. A kind may replace one with a key of the same name,
    which must then state its own default. Behaviour that needs I/O or tensors is in `swarm.inputs.kinds`.
    """

    __slots__ = ()

    LOCAL: ClassVar[tuple[str, ...]] = ()
    """The keys that describe one machine. They are neither hashed nor sent."""

    def require(self, shape: type[SettingsT], refusal: Exception | None = None) -> SettingsT:
        """Return these settings to code that supports only one kind. Raises `refusal` or TypeError."""
        if not isinstance(self, shape):
            raise refusal or TypeError(f"expected a {shape.__name__}, not a {type(self).__name__}")
        return self
