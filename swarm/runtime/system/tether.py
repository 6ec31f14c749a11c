"""Child processes that end with this process, even if it is killed or they are stuck.

They join the process group of a shell that reads from a pipe of ours. When the kernel closes that
pipe, the shell kills its group. Signals to our own group, such as Ctrl-C, do not reach them, so a
node keeps its transport while it drains.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from typing import Final

_GUARD: Final = ("/bin/sh", "-c", "trap '' HUP INT TERM; read -r _; kill -s KILL 0")


class _Tether:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._guard = 0
        self._pipe: int | None = None

    def group(self) -> int:
        with self._lock:
            if not self._is_guarded():
                self._start()
            return self._guard

    def end(self) -> None:
        with self._lock, suppress(ChildProcessError):
            if self._pipe is not None:
                self._close()
                os.waitpid(self._guard, 0)

    def after_fork(self) -> None:
        """A forked copy must not keep the pipe open. Its own children get another guard."""
        self._lock = threading.Lock()
        self._close()

    def _is_guarded(self) -> bool:
        with suppress(ChildProcessError):
            return self._pipe is not None and os.waitpid(self._guard, os.WNOHANG)[0] == 0
        return False

    def _start(self) -> None:
        self._close()
        theirs, self._pipe = os.pipe()
        streams = [
            (os.POSIX_SPAWN_DUP2, theirs, 0),
            *((os.POSIX_SPAWN_OPEN, output, os.devnull, os.O_WRONLY, 0) for output in (1, 2)),
        ]
        try:
            self._guard = os.posix_spawn(_GUARD[0], _GUARD, {}, file_actions=streams, setpgroup=0)
        except OSError:
            self._close()
            raise
        finally:
            os.close(theirs)

    def _close(self) -> None:
        if self._pipe is not None:
            os.close(self._pipe)
            self._pipe = None


_tether: Final = _Tether()
os.register_at_fork(after_in_child=_tether.after_fork)


def tethered_group() -> int:
    """Return the `process_group` for a child that must not outlive this process. Raises OSError."""
    return _tether.group()


def end_tethered() -> None:
    """Kill the tethered children. Call it before `exec`, which would leave the shell as a zombie."""
    _tether.end()
