"""How the process of a command begins and ends."""

import os
import subprocess
import sys

import pytest

from testkit.patience import PATIENCE_S

COMMAND = """
import atexit, os, sys, threading, types
import murmura.node.commands.cli.entry as entry
from murmura.node.commands.cli import main

class Reporter:
    def __del__(self, write=os.write):
        write(2, b"leaked")

def run(arguments):
    print(os.environ["TORCH_DISABLE_NATIVE_JIT"])
    sys.modules["torch"] = types.ModuleType("torch")
    sys.modules["torch"].reporter = Reporter()
    threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
    return 3

atexit.register(print, "handler")
entry.run = run
main()
"""


@pytest.mark.process
def test_a_command_finishes_its_work_but_does_not_finalize_torch():
    unset = ("TORCH_DISABLE_NATIVE_JIT", "PYTHONUNBUFFERED")
    done = subprocess.run(
        [sys.executable, "-c", COMMAND],
        env={name: value for name, value in os.environ.items() if name not in unset},
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (3, "1\nthread\nhandler\n", "")
