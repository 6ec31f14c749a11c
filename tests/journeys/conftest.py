"""Build and install the wheel, and give each journey machines that cannot see the checkout."""

import signal
import subprocess
import sys
import sysconfig
import venv

import pytest

from testkit.node.processes import REPOSITORY
from tests.journeys.machine import Machine


@pytest.fixture(scope="session")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("dist")
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder]
    subprocess.run(build, cwd=REPOSITORY, check=True)
    return next(folder.glob("*.whl"))


@pytest.fixture(scope="session")
def installed(wheel, tmp_path_factory):
    """The `bin` directory of a new environment, which borrows the dependencies of this one."""
    folder = tmp_path_factory.mktemp("venv")
    venv.create(folder, symlinks=True)
    pip = [sys.executable, "-m", "pip", "--python", folder / "bin" / "python"]
    subprocess.run(
        [*pip, "install", "--quiet", "--no-deps", "--no-index", wheel], check=True, cwd=folder
    )
    # Python does not read the `.pth` files of a directory that is added this way, so the editable
    # install of the checkout stays invisible.
    site_packages = next(folder.glob("lib/*/site-packages"))
    (site_packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return folder / "bin"


@pytest.fixture
def machines(request, installed, tmp_path_factory):
    """Two machines, unless a test asks for more. What their terminals showed is part of a failure's report."""
    group = [
        Machine(tmp_path_factory.mktemp("m"), installed)
        for _ in range(getattr(request, "param", 2))
    ]
    yield group
    for machine in group:
        for terminal in machine.terminals:
            terminal.interrupt(signal.SIGKILL)
            sys.stdout.write(f"{machine.home}$ {terminal.command}\n{terminal.text[-4000:]}\n")
