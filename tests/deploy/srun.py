"""A stand-in for `srun`: starts `--ntasks` processes here, each with a copy of its input."""

import os
import subprocess
import sys
from itertools import takewhile

if __name__ == "__main__":
    options = list(takewhile(lambda word: word.startswith("--"), sys.argv[1:]))
    count = int(dict(option.split("=") for option in options)["--ntasks"])
    text = sys.stdin.buffer.read()
    tasks = []
    for rank in range(count):
        environment = os.environ | {"SLURM_PROCID": str(rank)}
        command = sys.argv[1 + len(options) :]
        tasks.append(subprocess.Popen(command, stdin=subprocess.PIPE, env=environment))
        tasks[-1].stdin.write(text)
        tasks[-1].stdin.close()
    sys.exit(max(task.wait() for task in tasks))
