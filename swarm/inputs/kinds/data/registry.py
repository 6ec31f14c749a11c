"""Finds the implementation of a run's `[data]` table."""

from __future__ import annotations

from typing import Any, Final

from murmura.protocols.run import (
    ChatsSpec,
    DataSpec,
    DigitsSpec,
    DocumentsSpec,
    ExamplesSpec,
    ImagesSpec,
    OwnDataSpec,
    ScriptDataSpec,
    ShardsSpec,
    TextSpec,
)
from murmura.swarm.inputs.kinds.data.base import DataKind
from murmura.swarm.inputs.kinds.data.examples import ExamplesKind, OwnDataKind
from murmura.swarm.inputs.kinds.data.images import DigitsKind, ImagesKind
from murmura.swarm.inputs.kinds.data.legacy import DocumentsKind, TextKind
from murmura.swarm.inputs.kinds.data.script import ScriptDataKind
from murmura.swarm.inputs.kinds.data.shards import ShardsKind

DATA_KINDS: Final[dict[type, type[DataKind[Any]]]] = {
    TextSpec: TextKind,
    DocumentsSpec: DocumentsKind,
    ChatsSpec: DocumentsKind,
    ExamplesSpec: ExamplesKind,
    OwnDataSpec: OwnDataKind,
    ShardsSpec: ShardsKind,
    ImagesSpec: ImagesKind,
    DigitsSpec: DigitsKind,
    ScriptDataSpec: ScriptDataKind,
}


def data_kind(spec: DataSpec) -> DataKind[DataSpec]:
    return DATA_KINDS[type(spec)](spec)
