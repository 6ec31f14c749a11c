"""The registry of modes for run files: mode -> the schema of its table.

A table is a frozen dataclass beside the mode's core. It may define `check_run(run)`, which raises
SchemaError for an incompatible run, and declares what the mode cannot do in `TRAITS` (see `traits`).
Network input never adds an entry.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping
from typing import Final


class Tables(Mapping[str, type]):
    """The table schemas by mode. Built-in ones are imported lazily, because they depend on this package.

    Args:
      places: mode -> `module:class`.
    """

    def __init__(self, places: Mapping[str, str]) -> None:
        self._shapes: dict[str, str | type] = dict(places)

    def __getitem__(self, mode: str) -> type:
        shape = self._shapes[mode]
        if isinstance(shape, str):
            module, _, name = shape.partition(":")
            shape = self._shapes[mode] = getattr(importlib.import_module(module), name)
        return shape

    def __iter__(self) -> Iterator[str]:
        return iter(self._shapes)

    def __len__(self) -> int:
        return len(self._shapes)

    def add(self, mode: str, shape: type) -> None:
        self._shapes[mode] = shape


TABLES: Final = Tables(
    {
        "pipeline": "murmura.protocols.pipeline.settings:PipelineSpec",
        "gossip": "murmura.protocols.gossip.settings:GossipSpec",
        "collective": "murmura.protocols.collective.settings:CollectiveSpec",
        "moe": "murmura.protocols.moe.settings:MoeSpec",
        "routed": "murmura.protocols.routed.settings:RoutedSpec",
    }
)


def register_table(mode: str, table: type) -> None:
    """Register a custom mode. Call this before any run is read."""
    if mode in TABLES and TABLES[mode] is not table:
        raise ValueError(f"there is a mode {mode!r} already")
    TABLES.add(mode, table)
