"""Stores the hours and limits that `murmura config set` or the control page has changed.

The newest decision wins. A node restarts with its original command line, so a change outranks the
flags, variables and file entries that it has replaced, but yields to a new value in any of them.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from murmura.node.errors import ConfigError
from murmura.node.machine.host.files import write_atomically
from murmura.protocols.schema import encode

FILE: Final = "changed-settings.json"
ORIGIN: Final = "last change"
CHANGEABLE: Final = (
    "schedule_hours",
    "schedule_on_battery",
    "schedule_idle_load",
    "schedule_gpu_mb",
    "schedule_programs",
    "keep_awake",
    "upload_mbit_s",
    "download_mbit_s",
    "traffic_gb_month",
    "threads",
    "memory_max_mb",
    "internet",
)


@dataclass(frozen=True, slots=True)
class Changes:
    values: dict[str, Any] = field(default_factory=dict)
    earlier: dict[str, list[Any]] = field(default_factory=dict)
    """For each setting, its values in flags, variables and the file before any change."""

    def outranks(self, key: str, given: Any) -> bool:
        return encode(given) in self.earlier.get(key, ())


def read_changes(state_dir: Path) -> Changes:
    """Raises ConfigError, because ignoring a damaged file could lift a limit."""
    try:
        plain = json.loads((state_dir / FILE).read_bytes())
        return Changes(
            {key: value for key, value in plain["values"].items() if key in CHANGEABLE},
            {key: list(values) for key, values in plain["earlier"].items()},
        )
    except OSError:  # whatever uses an inaccessible directory reports it
        return Changes()
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise damaged(state_dir) from error


def write_changes(state_dir: Path, changes: Changes) -> None:
    """Raises NodeError."""
    write_atomically(state_dir / FILE, json.dumps(asdict(changes)).encode())


def damaged(state_dir: Path) -> ConfigError:
    return ConfigError(
        f"{state_dir / FILE} is damaged", "delete it, and set your hours and limits again"
    )
