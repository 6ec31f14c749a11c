"""The `state` service. A *part* is a named piece of a model that one node holds.

| part | content |
|---|---|
| `stage/2` | a pipeline's stage: parameters and optimizer state |
| `model` | the whole model of one peer |
| `expert/ffn.3.17` | one expert |
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Final, TypeAlias

from murmura.protocols.schema import Natural, Size

STATE_SERVICE: Final = "state"
PartName: TypeAlias = Annotated[str, Size(1, 128)]
Root: TypeAlias = Annotated[bytes, Size(32, 32)]


@dataclass(frozen=True, slots=True, kw_only=True)
class StateCall:
    """Requests the manifest of a part's state (`chunk` None), or one chunk of it.

    The reply's tensors are flat uint8. `version` None requests the current state, for an export.
    """

    part: PartName
    version: Natural | None
    chunk: Natural | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class StateReply:
    version: Natural
    root: Root
    """Hash of the manifest."""
