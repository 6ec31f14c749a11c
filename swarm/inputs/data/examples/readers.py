"""The versions of the reader. A stored run keeps the one that it began with, mistakes included."""

from __future__ import annotations

from enum import IntEnum


class Reader(IntEnum):
    FIRST = 1
    DIALECTS = 2
    """Adds other tools' JSON, numbered options, number formats and more names of splits."""
    SHAPES = 3
    """Adds tables without a header, with literal quotes, or in any text file."""
