"""The data kind `script`."""

from __future__ import annotations

from typing import NoReturn

from murmura.protocols.run import RunSpec, ScriptDataSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.kinds.data.base import DataKind, Reading


class ScriptDataKind(DataKind[ScriptDataSpec]):
    def open(self, run: RunSpec, reading: Reading) -> NoReturn:
        raise DataError("a script supplies this run's data: join it from that script")
