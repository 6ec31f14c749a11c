"""Installs and removes the service.

It has its own private settings file, so its invite appears in no command line, and does not apply
to a typed `murmura run`.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.user_service.definitions import MARK
from murmura.node.commands.user_service.managers import Launchd, Systemd
from murmura.node.errors import ConfigError
from murmura.node.machine.host import changes
from murmura.node.machine.host.changing import outranked_flags, store_changes
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.files import exclusive, write_atomically
from murmura.node.machine.host.paths import APPLICATION, config_home

_PATHS: Final = ("data", "data_folders", "tensorboard_dir", "runtime_dir")
_PATHS_OR_NAMES: Final = {"run": os.path.isfile, "model": os.path.isdir}
"""Setting -> the test for a path."""
_INHERITED: Final = ("CUDA_VISIBLE_DEVICES", "HF_HOME", "LD_LIBRARY_PATH", "PYTHONPATH")
"""Variables that an installation may depend on, and that hold no secret."""


def settings_file() -> Path:
    return config_home(os.environ) / APPLICATION / "service.toml"


def install(manager: Systemd | Launchd, effective: EffectiveSettings) -> None:
    """Replace any earlier service, and start it. Raises NodeError."""
    manager.check()
    command = (sys.executable, "-P", "-m", "murmura", "run", "--config", str(settings_file()))
    inherited = {name: os.environ[name] for name in _INHERITED if name in os.environ}
    files = {
        settings_file(): _settings_toml(effective),
        manager.file: manager.definition(command, inherited),
    }
    effective.paths.prepare()
    _is_ours(settings_file(), "move it away first")
    if _is_installed(manager):
        manager.stop()
    with exclusive(effective.paths.lock):  # fails if a node runs in a terminal
        for path, content in files.items():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_atomically(path, content)
        if flags := {flag.key: flag.value for flag in outranked_flags(effective)}:
            store_changes(effective, flags)  # unlike a restart, this is a new decision
    manager.start()


def uninstall(manager: Systemd | Launchd) -> bool:
    """Stop and remove the service, but not its runs. Return False if there is none."""
    if not _is_installed(manager):
        return False
    manager.check()
    manager.remove()
    settings_file().unlink(missing_ok=True)
    return True


def _is_installed(manager: Systemd | Launchd) -> bool:
    return _is_ours(manager.file, "stop that service and remove the file first")


def _is_ours(file: Path, hint: str) -> bool:
    """Return whether the file exists. Raises ConfigError if someone else wrote it."""
    if not file.exists():
        return False
    if MARK.encode() not in file.read_bytes():
        raise ConfigError(f"{file} was not written by this command", hint)
    return True


def _settings_toml(effective: EffectiveSettings) -> bytes:
    values = {
        setting.key: _anchored(setting.key, setting.value)
        for setting in effective.settings
        if setting.origin not in ("default", changes.ORIGIN)
    }
    values["state_dir"] = str(effective.paths.state_dir)
    lines = (f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in values.items())
    try:
        return "\n".join([MARK, *lines, ""]).replace("\x7f", "\\u007f").encode()
    except UnicodeEncodeError as error:
        raise ConfigError("a service's paths and settings must be valid UTF-8") from error


def _anchored(key: str, value: Any) -> Any:
    """Make paths absolute, because the service has another working directory."""
    if isinstance(value, tuple):
        return [_anchored(key, item) for item in value]
    is_path = key in _PATHS or (
        key in _PATHS_OR_NAMES and _PATHS_OR_NAMES[key](os.path.expanduser(value))
    )
    if not (is_path and value) or value.startswith("{stdlib}"):
        return value
    return str(Path(value).expanduser().absolute())
