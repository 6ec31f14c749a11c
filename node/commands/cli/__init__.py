"""The CLI: a thin client of the control socket, with one lazily imported module per command."""

from __future__ import annotations

import gc
import sys


def main() -> None:
    """Entry point of `murmura`. Never returns: exits with a code of node.exit_codes."""
    from murmura.node.commands.cli.entry import run

    code = run(sys.argv[1:])
    gc.freeze()  # collecting the modules of torch would delay the exit by a second
    sys.exit(code)
