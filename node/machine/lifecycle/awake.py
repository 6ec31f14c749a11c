"""Keeps the machine from suspending. The screen still turns off and locks."""

from __future__ import annotations

import logging
import platform
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import trio

log = logging.getLogger(__name__)

_SYSTEMD = Path("/run/systemd/system")
"""Exists if systemd has booted this machine, and so not in a container."""
_LINUX: Final = (
    ("systemd-inhibit", "--what=sleep", "--who=Murmura", "--why=Training"),
    # Before systemd 257, GNOME suspends despite a lock that its own user holds.
    (
        "gnome-session-inhibit",
        "--inhibit",
        "suspend",
        "--app-id",
        "Murmura",
        "--reason",
        "Training",
    ),
)
_MACOS: Final = (("caffeinate", "-i"),)
_LOOK_S: Final = 5.0
_EXIT_S: Final = 1.0
_RETRY_S: Final = 300.0
"""A refused lock may be granted once the user has logged in."""


async def keep_awake(is_needed: Callable[[], bool]) -> None:
    """Hold each lock that this machine offers while it is needed, until cancelled."""
    async with trio.open_nursery() as nursery:
        for command in _inhibitors():
            nursery.start_soon(_keep_holding, command, is_needed)


def _inhibitors() -> list[Sequence[str]]:
    known = _MACOS if platform.system() == "Darwin" else _LINUX if _SYSTEMD.exists() else ()
    return [command for command in known if shutil.which(command[0])]


async def _keep_holding(command: Sequence[str], is_needed: Callable[[], bool]) -> None:
    level = logging.INFO
    while True:
        await trio.sleep(_LOOK_S)
        if is_needed() and not await _hold(command, is_needed):
            log.log(level, "%s has failed, so the machine may sleep while it trains", command[0])
            level = logging.DEBUG
            await trio.sleep(_RETRY_S)


async def _hold(command: Sequence[str], is_needed: Callable[[], bool]) -> bool:
    """Return False if the lock ends early. `cat` ends with our pipe, even if this process is killed."""
    try:
        process = await trio.lowlevel.open_process(
            [*command, "cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # or it could ask for a password on our terminal
        )
    except OSError:
        return False
    assert process.stdin is not None
    try:
        while process.returncode is None and is_needed():  # noqa: ASYNC110 - polls
            await trio.sleep(_LOOK_S)
        return process.returncode is None
    finally:
        with trio.CancelScope(shield=True):
            with trio.move_on_after(_EXIT_S):
                await process.stdin.aclose()
                await process.wait()
            process.kill()
            await process.wait()
