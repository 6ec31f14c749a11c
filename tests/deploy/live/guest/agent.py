"""Runs the test's shell commands in the virtual machine: one line of JSON each way on a serial port."""

import json
import subprocess
import tty

with open("/dev/ttyS1", "rb") as requests, open("/dev/ttyS1", "w") as replies:
    tty.setraw(requests)
    print(json.dumps("booted"), file=replies, flush=True)
    for line in requests:
        done = subprocess.run(
            ["bash", "-ec", json.loads(line)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
        print(json.dumps([done.returncode, done.stdout, done.stderr]), file=replies, flush=True)
