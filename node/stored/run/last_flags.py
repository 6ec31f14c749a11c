"""The flags of a run's last start, which `murmura run` applies again when it resumes that run."""

from __future__ import annotations

import json
import logging
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from murmura.node.errors import NodeError
from murmura.node.machine.host.config import KEYS, EffectiveSettings, NodeConfig, flag_name
from murmura.node.machine.host.files import write_atomically
from murmura.protocols.ids import RunID
from murmura.protocols.schema import SchemaError, decode

log = logging.getLogger(__name__)

_FILE: Final = "flags.json"
_ORIGIN: Final = "last start"
_STORED_ELSEWHERE: Final = (
    "run",
    "join",
    "bootstrap",
    "relay_token",
    "private",
    "data",
    "data_folders",
    "model",
    "encoding",
    "subset",
    "split",
    "column",
    "prompt_column",
    "answer_column",
    "system_column",
    "messages_column",
)
_OF_ONE_START: Final = (
    "new_swarm",
    "state_dir",
    "runtime_dir",
    "log_level",
    "log_format",
    "share_text",  # publishing a text takes consent each time
    "deliver",
    "checkpoints",
    "train",
    "host",
    "stage",  # a forgotten one would cost work
)
_KEPT: Final = frozenset(KEYS).difference(_STORED_ELSEWHERE, _OF_ONE_START)


def keep_flags(effective: EffectiveSettings, run: RunID) -> None:
    """Store this start's flags. A full disk must not keep the node from starting."""
    flags = {
        setting.key: setting.value
        for setting in effective.settings
        if setting.key in _KEPT and setting.origin.startswith(("flag ", _ORIGIN))
    }
    if folder := flags.get("tensorboard_dir"):
        flags["tensorboard_dir"] = str(Path(folder).expanduser().absolute())
    try:
        write_atomically(effective.paths.run_dir(run) / _FILE, json.dumps(flags).encode())
    except NodeError as error:
        log.warning("not saved for the next start: %s", error)


def with_last_flags(effective: EffectiveSettings, run: RunID) -> EffectiveSettings:
    """Apply the stored flags to the settings that no flag, variable or file sets now."""
    try:
        plain = json.loads((effective.paths.run_dir(run) / _FILE).read_bytes())
        if not isinstance(plain, dict):
            return effective
        stored = decode(NodeConfig, {key: plain[key] for key in _KEPT & plain.keys()})
    except (OSError, SchemaError, ValueError):
        return effective
    unset = {setting.key for setting in effective.settings if setting.origin == "default"}
    values = {key: getattr(stored, key) for key in _KEPT & plain.keys() & unset}
    return effective.with_values(_ORIGIN, **values)


def restored_flags(effective: EffectiveSettings) -> str:
    """Return the flags that were applied again, as they would be typed."""
    return shlex.join(_words(effective))


def _words(effective: EffectiveSettings) -> Iterator[str]:
    for setting in effective.settings:
        if setting.origin != _ORIGIN:
            continue
        name = flag_name(setting.key)
        value = setting.value
        if isinstance(value, bool):
            yield name if value else f"--no-{name[2:]}"
        else:
            for item in value if isinstance(value, tuple) else (value,):
                yield from (name, str(item))
