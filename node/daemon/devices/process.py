"""The child process of a further device's node: an ordinary `murmura run`."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Protocol, TypeAlias

import trio

from murmura.node.daemon.devices.division import Sibling
from murmura.node.errors import NodeError
from murmura.node.machine.control.client import ControlClient
from murmura.node.machine.control.local import MURMURA
from murmura.node.machine.host.config import ENV_CONFIG_FILE, ENV_PREFIX, env_name
from murmura.node.machine.host.paths import ENV_P2PD
from murmura.node.stored.run.last_run import RESTARTED
from murmura.swarm.runtime.system.tether import tethered_group

_SILENCE_S: Final = 30.0
_STOP_REQUEST_S: Final = 2.0
_TAIL_BYTES: Final = 4096
_NOT_INHERITED: Final = (ENV_PREFIX, RESTARTED, "NOTIFY_SOCKET", "WATCHDOG_")


class Child(Protocol):
    """The part of `trio.Process` that is used here."""

    @property
    def returncode(self) -> int | None: ...

    def terminate(self) -> None: ...

    def kill(self) -> None: ...

    async def wait(self) -> object: ...


Spawn: TypeAlias = Callable[[Sibling, Sequence[str], dict[str, str]], Awaitable[Child]]


async def spawn_node(sibling: Sibling, flags: Sequence[str], environ: dict[str, str]) -> Child:
    """The child does not receive Ctrl-C, and is killed if this process ends first."""
    with open(_new_log(sibling.paths.log), "ab") as log:  # noqa: ASYNC230 - only opened
        return await trio.lowlevel.open_process(
            [*MURMURA, "run", *flags],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=log,
            env=environ,
            process_group=tethered_group(),
        )


class SiblingProcess:
    def __init__(self, sibling: Sibling, spawn: Spawn) -> None:
        self._spawn = spawn
        self.sibling = sibling
        self.device: str = sibling.settings["device"]
        self._process: Child | None = None

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    @property
    def exit_code(self) -> int | None:
        return self._process.returncode if self._process else None

    async def start(self, settings: Mapping[str, Any], flags: Sequence[str]) -> None:
        """Start it with these further settings. Raises OSError."""
        environ = environment_for({**self.sibling.settings, **settings}, os.environ)
        self._process = await self._spawn(self.sibling, flags, environ)

    async def ask(self, method: str, **params: Any) -> Any:
        """Raises NodeError."""

        def call() -> Any:
            with ControlClient(self.sibling.paths.socket) as client:
                return client.call_patiently(method, silence_s=_SILENCE_S, **params)

        return await trio.to_thread.run_sync(call, abandon_on_cancel=True)

    async def ask_to_stop(self, deadline_s: float, *, waits_for_disk: bool) -> None:
        """A node that does not answer yet gets a signal, and with it the usual deadline."""
        if self._process is not None and self.is_running:
            with trio.move_on_after(_STOP_REQUEST_S), suppress(NodeError):
                await self.ask("drain", deadline_s=deadline_s, waits_for_disk=waits_for_disk)
                return
            self._process.terminate()

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()

    async def wait(self) -> None:
        if self._process is not None:
            await self._process.wait()

    def exit_reason(self) -> str:
        """Return the error with which it has ended, or else its exit code."""
        with suppress(OSError), self.sibling.paths.log.open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - _TAIL_BYTES))
            for line in log.read().decode(errors="replace").splitlines():
                if line.startswith("murmura: "):
                    return line.removeprefix("murmura: ")
        return f"exit code {self.exit_code}"


def environment_for(settings: Mapping[str, Any], inherited: Mapping[str, str]) -> dict[str, str]:
    """Pass these settings and no others. Arguments would show the invite to all users."""
    environ = {k: value for k, value in inherited.items() if not k.startswith(_NOT_INHERITED)}
    if ENV_P2PD in inherited:
        environ[ENV_P2PD] = inherited[ENV_P2PD]
    for key, value in settings.items():
        if value not in (None, ""):
            environ[env_name(key)] = ",".join(value) if isinstance(value, tuple) else str(value)
    return environ | {ENV_CONFIG_FILE: os.devnull}


def _new_log(path: Path) -> Path:
    """Keep the log of the previous start only."""
    with suppress(OSError):
        path.replace(path.with_name(f"{path.name}.1"))
    return path
