"""The CLI: a thin client of the control socket, with one lazily imported module per command."""

from __future__ import annotations

import gc
import os
import sys
from typing import Final

from murmura.node.machine.host.command_line import erase_secrets

_DAEMON: Final = "murmura.node.daemon.assembly.daemon"


def main() -> None:
    """Entry point of `murmura`. Never returns: exits with a code of node.exit_codes."""
    erase_secrets()
    from murmura.node.commands.cli.entry import run

    code = run(sys.argv[1:])
    if (
        code and _DAEMON in sys.modules
    ):  # a thread that it has left in torch would abort Python's finalization
        from murmura.node.machine.host.logs import flush_all

        flush_all()
        os._exit(code)
    gc.freeze()  # collecting the modules of torch would delay the exit by a second
    sys.exit(code)
