"""Messages of the `fingerprint` service, with which scripts compare what they do not average.

A fingerprint maps names to short descriptions: a tensor's hash, a module's class or the value of a
setting. It is advisory and not part of the run ID.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Final, TypeAlias

from murmura.protocols.schema import Range, Size

FINGERPRINT_SERVICE: Final = "fingerprint"
NAME_MAX: Final = 176
VALUE_MAX: Final = 48
PAGE_ENTRIES: Final = 256
"""A full page fits in a 64 KiB frame header."""
PAGES_MAX: Final = 256

TENSOR: Final = "tensor "
MODULE: Final = "module "
"""Prefixes of the descriptions of tensors and modules. All other entries are settings."""

Fingerprint: TypeAlias = Mapping[str, str]
_Name: TypeAlias = Annotated[str, Size(0, NAME_MAX)]
_Value: TypeAlias = Annotated[str, Size(0, VALUE_MAX)]


@dataclass(frozen=True, slots=True)
class PageRequest:
    index: Annotated[int, Range(0, PAGES_MAX - 1)]


@dataclass(frozen=True, slots=True)
class Page:
    """Consecutive entries of a fingerprint. A page that is not full is the last."""

    digest: Annotated[bytes, Size(32, 32)]
    """Hash of the whole fingerprint."""
    entries: Annotated[dict[_Name, _Value], Size(0, PAGE_ENTRIES)]


def digest_of(fingerprint: Fingerprint) -> bytes:
    return hashlib.sha256(json.dumps(sorted(fingerprint.items())).encode()).digest()


def bounded(fingerprint: Fingerprint) -> Fingerprint:
    """Return a fingerprint that fits the limits of the messages."""
    entries = list(fingerprint.items())[: PAGES_MAX * PAGE_ENTRIES]
    return {_shorten(name, NAME_MAX): _shorten(value, VALUE_MAX) for name, value in entries}


def differences(ours: Fingerprint, theirs: Fingerprint) -> list[str]:
    """Return the names of the entries that differ.

    A setting that only one side has is ignored, because library versions add and remove attributes.
    """
    return [
        name
        for name, value in {**ours, **theirs}.items()
        if ours.get(name) != theirs.get(name)
        and (value.startswith((TENSOR, MODULE)) or (name in ours and name in theirs))
    ]


def _shorten(text: str, length: int) -> str:
    """Return at most `length` ASCII characters that still distinguish the text from others."""
    escaped = text.encode("ascii", "backslashreplace")
    if len(escaped) <= length:
        return escaped.decode()
    return f"{escaped[: length - 9].decode()}~{hashlib.sha256(escaped).hexdigest()[:8]}"
