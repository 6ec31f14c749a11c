"""What prepare.sh has downloaded, and running and waiting."""

import os
import shutil
import subprocess
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from testkit import patience
from testkit.node.processes import REPOSITORY

CACHE = Path(os.environ["DEPLOY_CACHE"])
TOOLS = CACHE / "tools" / "bin"
DEPLOY = REPOSITORY / "deploy"
TIMEOUT_S = 1800.0
"""For one step, which may be emulated. Only a hang reaches it."""


def attempt(*command, **options):
    return subprocess.run(
        list(map(str, command)),
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
        **options,
    )


def run(*command, **options):
    """Run a command that must succeed, and return its standard output."""
    done = attempt(*command, **options)
    assert done.returncode == 0, f"{command}\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
    return done.stdout


until = partial(patience.until, timeout_s=TIMEOUT_S)


@contextmanager
def background(log, *command):
    with log.open("ab") as output:
        process = subprocess.Popen(
            list(map(str, command)), stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def copy_checkout(destination):
    """Copy the working tree, without the files that git ignores."""
    listed = run(
        "git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=REPOSITORY
    )
    for name in filter(None, listed.split("\0")):
        if os.path.lexists(REPOSITORY / name):
            (destination / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / name, destination / name, follow_symlinks=False)
    return destination
