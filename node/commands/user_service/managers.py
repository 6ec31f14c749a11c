"""The user's service manager. All methods raise NodeError."""

from __future__ import annotations

import os
import platform
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from murmura.node.commands.user_service.definitions import LABEL, launchd_agent, systemd_unit
from murmura.node.errors import NodeError, UnavailableError
from murmura.node.machine.host.paths import config_home

_UNIT: Final = "murmura.service"
_SYSTEMCTL: Final = ("systemctl", "--user")
_UNLOAD_S: Final = 70


class Systemd:
    @property
    def file(self) -> Path:
        return config_home(os.environ) / "systemd/user" / _UNIT

    def definition(self, command: Sequence[str], environment: Mapping[str, str]) -> bytes:
        return systemd_unit(command, environment)

    def check(self) -> None:
        if _attempt(*_SYSTEMCTL, "show", "--property=Version").returncode:
            raise UnavailableError(
                "systemd is not running for this user",
                "log in directly, not with su or sudo; in a container, start the node with nohup",
            )

    def start(self) -> None:
        _run(*_SYSTEMCTL, "daemon-reload")
        _attempt(*_SYSTEMCTL, "reset-failed", _UNIT)
        _run(*_SYSTEMCTL, "enable", "--now", _UNIT)

    def stop(self) -> None:
        _run(*_SYSTEMCTL, "stop", _UNIT)

    def remove(self) -> None:
        _run(*_SYSTEMCTL, "disable", "--now", _UNIT)
        self.file.unlink()
        _run(*_SYSTEMCTL, "daemon-reload")

    def lifetime(self) -> str:
        linger = _attempt("loginctl", "show-user", str(os.getuid()), "--property=Linger")
        if linger.stdout.strip() == "Linger=yes":
            return "It starts with the machine."
        return (
            "It runs while you are logged in; `loginctl enable-linger` starts it with the machine."
        )

    def log_command(self, options: Sequence[str]) -> list[str]:
        return ["journalctl", "--user-unit", _UNIT, "--no-pager", "--output=cat", *options]


class Launchd:
    def __init__(self) -> None:
        self.file = Path.home() / f"Library/LaunchAgents/{LABEL}.plist"
        self._domain = f"gui/{os.getuid()}"

    def definition(self, command: Sequence[str], environment: Mapping[str, str]) -> bytes:
        return launchd_agent(command, environment)

    def check(self) -> None:
        if _attempt("launchctl", "print", self._domain).returncode:
            raise UnavailableError("launchd has no session for this user", "log in on the desktop")

    def start(self) -> None:
        _run("launchctl", "bootstrap", self._domain, str(self.file))

    def stop(self) -> None:
        """`bootout` may return while the node is still draining."""
        agent = f"{self._domain}/{LABEL}"
        _attempt("launchctl", "bootout", agent)
        for _ in range(_UNLOAD_S):
            if _attempt("launchctl", "print", agent).returncode:
                return
            time.sleep(1)
        raise NodeError("launchd has not stopped the node", "see `murmura service logs`")

    def remove(self) -> None:
        self.stop()
        self.file.unlink()

    def lifetime(self) -> str:
        return "It runs while you are logged in."

    def log_command(self, options: Sequence[str]) -> list[str]:
        return ["tail", *options, str(Path.home() / "Library/Logs/murmura.log")]


def service_manager() -> Systemd | Launchd:
    return Launchd() if platform.system() == "Darwin" else Systemd()


def _attempt(*command: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command, capture_output=True, text=True, errors="replace", check=False
        )
    except OSError as error:
        return subprocess.CompletedProcess(command, 127, "", str(error))


def _run(*command: str) -> None:
    done = _attempt(*command)
    if done.returncode:
        reason = done.stderr.strip()
        raise NodeError(f"{' '.join(command)} failed: {reason}", "see `murmura service logs`")
