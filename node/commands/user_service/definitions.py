"""The unit and the agent for one installation. Tests keep them equal to those in deploy/."""

from __future__ import annotations

import plistlib
from collections.abc import Mapping, Sequence
from typing import Final

from murmura.node.errors import ConfigError

MARK: Final = "# Written by `murmura service install`, which also replaces it."
LABEL: Final = "org.murmura.node"

_UNIT: Final = """\
{mark}
[Unit]
Description=Murmura: train one neural network together with others
StartLimitIntervalSec=600
StartLimitBurst=10

[Service]
Type=notify
NotifyAccess=main
# After a boot, a setuid program creates NVIDIA's devices. `+` exempts it from NoNewPrivileges.
ExecStartPre=-+/usr/bin/nvidia-smi -L
ExecStartPre=-+/usr/bin/nvidia-modprobe -u -c 0
# The colon turns off the expansion of variables.
ExecStart=:{command}
Environment={environment}
RuntimeDirectory=murmura
UMask=0077
TimeoutStartSec=3600
TimeoutStopSec=40
KillMode=mixed
KillSignal=SIGTERM
WatchdogSec=60
Restart=on-failure
RestartSec=5
RestartPreventExitStatus=74 77 78
CPUWeight=20
IOWeight=20
LimitNOFILE=65536
NoNewPrivileges=yes
LockPersonality=yes
RestrictSUIDSGID=yes
RestrictRealtime=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK

[Install]
WantedBy=default.target
"""

_SCRIPT: Final = f"""\
{MARK}
mkdir -p "$HOME/Library/Logs"
"$@" >>"$HOME/Library/Logs/murmura.log" 2>&1 &
node=$!
trap 'kill "$node"; wait "$node"; exit' TERM
wait "$node"
code=$?
case $code in 74 | 77 | 78) exit 0 ;; esac
exit "$code"
"""
"""launchd cannot exempt exit codes from restarts, so those that need an operator become 0."""


def systemd_unit(command: Sequence[str], environment: Mapping[str, str]) -> bytes:
    """Raises ConfigError."""
    _check_printable(*command, *environment.values())
    return _UNIT.format(
        mark=MARK,
        command=" ".join(map(_quoted, command)),
        environment=" ".join(_quoted(f"{name}={value}") for name, value in environment.items()),
    ).encode()


def launchd_agent(command: Sequence[str], environment: Mapping[str, str]) -> bytes:
    """Raises ConfigError."""
    _check_printable(*command, *environment.values())
    return plistlib.dumps(
        {
            "Label": LABEL,
            "ProgramArguments": ["/bin/sh", "-c", _SCRIPT, "murmura", *command],
            "EnvironmentVariables": dict(environment),
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ExitTimeOut": 60,
            "ProcessType": "Interactive",
            "Umask": 0o077,
        }
    )


def _quoted(word: str) -> str:
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'


def _check_printable(*words: str) -> None:
    for word in words:
        if not word.isprintable():
            raise ConfigError(f"a service cannot use {word!a}, which has unprintable characters")
