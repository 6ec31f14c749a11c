"""Decoding of what peers send. Whatever is malformed raises RemoteProtocolError."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, Generic, TypeVar

from murmura.protocols import schema
from murmura.protocols.errors import RemoteProtocolError

T = TypeVar("T")


def decode_untrusted(shape: type[T], data: Any, name: str = "") -> T:
    """Decode a message whose type is known. `name` describes it in the error."""
    try:
        return schema.decode(shape, data)
    except schema.SchemaError as error:
        raise RemoteProtocolError(f"malformed {name or shape.__name__}: {error}") from error


def decoder_of(shape: type[T]) -> Callable[[Any], T]:
    return functools.partial(decode_untrusted, shape)


class Tagged(Generic[T]):
    """A family of messages that are sent as `{"tag": ..., "body": {...}}`.

    Args:
      name: describes the family in errors.
      encode_body: `schema.encode_for_peers` omits the fields that earlier releases lack.
    """

    def __init__(
        self,
        name: str,
        shapes: Mapping[str, type[T]],
        encode_body: Callable[[Any], Any] = schema.encode,
    ) -> None:
        self._name = name
        self._shapes = shapes
        self._encode_body = encode_body
        self._tags = {shape: tag for tag, shape in shapes.items()}

    def encode(self, message: T) -> dict[str, Any]:
        return {"tag": self._tags[type(message)], "body": self._encode_body(message)}

    def has_tag(self, data: Any) -> bool:
        tag = data.get("tag") if isinstance(data, dict) else None
        return isinstance(tag, str) and tag in self._shapes

    def decode_untrusted(self, data: Any) -> T:
        if not self.has_tag(data) or data.keys() != {"tag", "body"}:
            raise RemoteProtocolError(f"unknown {self._name}")
        tag = data["tag"]
        return decode_untrusted(self._shapes[tag], data["body"], f"{self._name} {tag!r}")
