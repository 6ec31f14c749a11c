"""The CLI: a thin client of the control socket, with one lazily imported module per command."""

from __future__ import annotations

import sys


def main() -> None:
    """Entry point of `murmura`. Never returns: exits with a code of node.exit_codes."""
    from murmura.node.cli.entry import run

    sys.exit(run(sys.argv[1:]))
