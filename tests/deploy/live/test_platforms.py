"""What can be checked on Linux about the other platforms."""

import os
import sys

from testkit.node.processes import REPOSITORY
from tests.deploy.live.tools import CACHE, TOOLS, run


def test_the_workflow_and_its_scripts_pass_actionlint():
    environment = os.environ | {"PATH": f"{TOOLS}{os.pathsep}{os.environ['PATH']}"}
    workflows = (REPOSITORY / ".github/workflows").iterdir()
    run("actionlint", *map(str, workflows), cwd=REPOSITORY, env=environment)


def test_the_types_hold_on_macos():
    mypy = (sys.executable, "-m", "mypy", "--cache-dir", CACHE / "mypy-darwin")
    run(*mypy, "--platform", "darwin", cwd=REPOSITORY)
