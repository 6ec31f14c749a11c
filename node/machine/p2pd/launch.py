"""Exec a program that dies with its parent: `python -I -S launch.py PARENT_PID PROGRAM ARG...`

Kept for programs written against earlier releases. It needs Linux, where the kernel sends SIGKILL
when the parent thread exits. Nodes use `swarm.runtime.system.tether`, which is portable.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys

_PR_SET_PDEATHSIG = 1


def main() -> None:
    """Tie this process to its parent, then execute the program."""
    parent_pid = int(sys.argv[1])
    program = sys.argv[2]
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0) != 0:
        sys.exit(f"prctl: {os.strerror(ctypes.get_errno())}")
    if os.getppid() != parent_pid:
        sys.exit("the daemon ended before its child had started")
    os.execv(program, sys.argv[2:])


if __name__ == "__main__":
    main()
