"""How the messages of a call become plain data, and how a peer's plain data is checked."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from murmura.protocols import schema
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.wire.untrusted import Tagged, decoder_of

T = TypeVar("T")
KindT = TypeVar("KindT")


@dataclass(frozen=True, slots=True)
class Format(Generic[T]):
    """The encoding of a message type, or of a family of them."""

    decode_untrusted: Callable[[Any], T]
    """Raises RemoteProtocolError only."""
    encode: Callable[[T], Any] = schema.encode

    def only(self, *kinds: type[KindT]) -> Format[KindT]:
        """Return the format of some types of this family. The others violate the protocol."""

        def decode_untrusted(data: Any) -> KindT:
            message = self.decode_untrusted(data)
            if not isinstance(message, kinds):
                wanted = " or ".join(kind.__name__ for kind in kinds)
                raise RemoteProtocolError(f"sent {type(message).__name__} instead of {wanted}")
            return message

        encode: Callable[[Any], Any] = self.encode
        return Format(decode_untrusted, encode)

    def or_none(self) -> Format[T | None]:
        """Return a format that also allows nil in place of the message."""
        return Format(
            lambda data: None if data is None else self.decode_untrusted(data),
            lambda message: None if message is None else self.encode(message),
        )


def plain(shape: type[T], encode: Callable[[T], Any] = schema.encode) -> Format[T]:
    """Return the format of one dataclass: a map of its fields."""
    return Format(decoder_of(shape), encode)


def tagged(family: Tagged[T]) -> Format[T]:
    """Return the format of a family of dataclasses."""
    return Format(family.decode_untrusted, family.encode)


def flag(when_set: Any, otherwise: Any) -> Format[bool]:
    """Return the format of a message that says yes or no. Anything unknown reads as no."""
    return Format(lambda data: data == when_set, lambda is_set: when_set if is_set else otherwise)


# The receiver of these two ignores the content, so that a later release can add some.
EMPTY: Final[Format[None]] = Format(lambda data: None, lambda message: {})
NIL: Final[Format[None]] = Format(lambda data: None)

UNCHECKED: Final[Format[Any]] = Format(lambda data: data)
"""For a reply whose type depends on the request or the run. The caller has to check it."""
