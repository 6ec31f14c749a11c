"""The CLI: a thin client of the control socket, with one lazily imported module per command."""

from __future__ import annotations

import atexit
import gc
import os
import sys
from typing import Final

from murmura.node.machine.host.command_line import erase_secrets
from murmura.swarm.runtime.hosting.threads import disable_native_jit

_DAEMON: Final = "murmura.node.daemon.assembly.daemon"
_OUTPUT_LOST: Final = 120
"""Python's own exit code for that."""
_FULL_COLLECTION_EVERY: Final = 100
"""With Python's default of 10, full collections take a second while the libraries are imported."""


def main() -> None:
    """Entry point of `murmura`. Never returns: exits with a code of node.exit_codes."""
    erase_secrets()
    disable_native_jit()
    gc.set_threshold(*gc.get_threshold()[:2], _FULL_COLLECTION_EVERY)
    from murmura.node.commands.cli.entry import run

    code = run(sys.argv[1:])
    if (
        code and _DAEMON in sys.modules
    ):  # a thread that it has left in torch would abort Python's finalization
        from murmura.node.machine.host.logs import flush_all

        flush_all()
        os._exit(code)
    if "torch" in sys.modules:
        atexit.register(_exit_without_finalization, code)
    sys.exit(code)


def _exit_without_finalization(code: int) -> None:
    """Freeing the modules of torch takes a second, and Triton reports what is not freed as leaks."""
    atexit.unregister(_exit_without_finalization)
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        try:
            if stream and not stream.closed:
                stream.flush()
        except OSError:
            code = _OUTPUT_LOST
    os._exit(code)
