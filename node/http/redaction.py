"""What the read-only page withholds of a status."""

from __future__ import annotations

from typing import Any, Final

HIDDEN: Final = "(hidden; see `murmura status`)"
_PUBLIC_TEXT: Final = frozenset(
    {
        "peer_id",
        "name",
        "names",
        "version",
        "run_id",
        "mode",
        "owner",
        "summary",
        "unit",
        "hours",
        "time",
        "started",
        "since",
        "alone_since",
        "state",
        "role",
        "waiting_for",
        "device",
        "address",
        "addresses",
        "reachable",
        "relayed_peers",
        "awaited",
        "direction",
        "line",
        "round",
        "part",
        "lead",
        "hosts",
        "holders",
        "expert",
        "layers",
    }
)
"""Any other text may contain a path, a row or an error about one, also under keys added later."""
_OMITTED: Final = ("sample", "taught_sample", "own_data")


def redacted(value: Any) -> Any:
    """Return a status as a reader without the token may see it.

    It keeps the structure and numeric values, and only the text that is known to be harmless.
    """
    if isinstance(value, dict):
        return {
            key: None if key in _OMITTED else item if key in _PUBLIC_TEXT else redacted(item)
            for key, item in value.items()
        }
    if isinstance(value, list | tuple):
        return [redacted(item) for item in value]
    return HIDDEN if value and isinstance(value, str) else value
