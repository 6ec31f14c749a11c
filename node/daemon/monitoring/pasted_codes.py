"""Accepts the reply codes that are pasted into the terminal of a running `murmura train`."""

from __future__ import annotations

import os
import select
import sys
from typing import Final

import trio

from murmura.node.daemon.joining.replying import CONNECT_S, connect
from murmura.node.daemon.participation.participation import Participation
from murmura.node.errors import NodeError
from murmura.node.machine.host.hints import complete_hints
from murmura.node.machine.host.screen import Screen
from murmura.protocols.network.codes import TEXT_MAX, compacted
from murmura.protocols.network.reply_code import PREFIX, is_whole
from murmura.protocols.shown import shown

_POLL_S: Final = 0.2
_WRAPPED_S: Final = 5.0
"""If a messenger has wrapped a code, its last line arrives only once the user presses Enter."""


async def accept_codes(participation: Participation, screen: Screen) -> None:
    """Read standard input until cancelled. Text without a code is ignored."""
    while True:
        text = await _read()
        if PREFIX not in text:
            continue
        with trio.move_on_after(_WRAPPED_S):
            while len(text) < TEXT_MAX and not is_whole(text):
                text += await _read()
        screen.say(f"Trying the reply code, for up to {CONNECT_S:g} s.")
        try:
            await connect(participation.machine, participation.membership, compacted(text))
        except NodeError as error:
            screen.say(complete_hints(shown(f"Not connected: {error.reason}; {error.hint}.")))
        else:
            screen.say("Connected.")


async def _read() -> str:
    while True:
        await trio.sleep(_POLL_S)
        if line := _typed_line():
            return line.decode(errors="replace")


def _typed_line() -> bytes:
    """Never blocks. A background job must not read, since that would suspend the node."""
    try:
        terminal = sys.stdin.fileno()
        is_ours = os.tcgetpgrp(terminal) == os.getpgrp()
        is_ready = is_ours and select.select([terminal], [], [], 0)[0]
        return os.read(terminal, TEXT_MAX) if is_ready else b""
    except (OSError, ValueError):  # the terminal is closed, or does not control this process
        return b""
