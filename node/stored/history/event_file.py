"""A run's metrics as a TensorBoard event file. Needs the extra `tensorboard`. All methods block."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from murmura.node.errors import ConfigError
from murmura.node.machine.host.clock import unix_s
from murmura.node.stored.history.timeline import Record
from murmura.swarm.runtime.extras import check_extras

_SCALARS: Final = {
    "train": {
        "loss": "loss/train",
        "samples_per_second": "samples_per_second",
        "run_samples_per_second": "run_samples_per_second",
        "peers": "peers",
    },
    "validation": {"loss": "loss/validation"},
    "amendment": {"amendment": "amendment"},
}
_NAME: Final = "events.out.tfevents.{}.murmura"


def require_tensorboard() -> None:
    """Raise ConfigError if the extra is missing."""
    check_extras({"tensorboard": "tensorboard"}, "`murmura run --tensorboard-dir`", ConfigError)


class EventFile:
    """Call `replace` before `append`."""

    def __init__(self, folder: Path) -> None:
        self.path = folder
        self._name = ""

    def replace(self, records: Sequence[Record]) -> None:
        """Use a new name, because a running TensorBoard does not read a file twice."""
        self.path.mkdir(parents=True, exist_ok=True)
        for old in self.path.glob(_NAME.format("*")):
            old.unlink()
        self._name = _NAME.format(f"{unix_s():.6f}")
        self._write([{"wall_time": unix_s(), "file_version": "brain.Event:2"}])
        self.append(records)

    def append(self, records: Sequence[Record]) -> None:
        self._write([_event(record) for record in records])

    def _write(self, events: Sequence[dict[str, Any]]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.summary.writer.record_writer import RecordWriter

        with (self.path / self._name).open("ab") as file:
            writer = RecordWriter(file)
            for event in events:
                writer.write(Event(**event).SerializeToString())


def _event(record: Record) -> dict[str, Any]:
    values = [
        {"tag": tag, "simple_value": value}
        for key, tag in _SCALARS[record.kind].items()
        if (value := getattr(record, key)) is not None
    ]
    return {"wall_time": record.time, "step": record.step, "summary": {"value": values}}
