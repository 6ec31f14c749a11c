"""Which modes there are, as far as a run file goes: mode -> the shape of its table.

A table is a frozen dataclass beside the mode's core. It may define `check_run(run)`, which raises SchemaError when other
parts of the run do not suit it, and says with `CAN_START = True` that its mode knows `[start]`. Nothing is ever added here by what comes from the network.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator, Mapping
from typing import Final


class Tables(Mapping[str, type]):
    """The shapes by mode. Those that come with the program are imported when they are first asked for: they stand on this package.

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
    }
)


def register_table(mode: str, table: type) -> None:
    """Make a mode known. For programs that bring a mode of their own; call it before any run is read."""
    if mode in TABLES and TABLES[mode] is not table:
        raise ValueError(f"there is a mode {mode!r} already")
    TABLES.add(mode, table)
