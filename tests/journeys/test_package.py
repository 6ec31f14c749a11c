"""The installed package as other programs see it."""

import re
import shutil
import subprocess
import sys
import zipfile

import pytest

import murmura
from murmura.node.machine.host.build import build_id
from testkit.node.processes import REPOSITORY
from tests.stable_names import recorded

pytestmark = [pytest.mark.process, pytest.mark.journey]


def contents(wheel):
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def test_the_wheel_claims_only_murmura_names_and_is_typed(wheel):
    names = contents(wheel)
    assert {name.partition("/")[0] for name in names} == {
        "murmura",
        f"murmura-{murmura.__version__}.dist-info",
    }
    assert "murmura/py.typed" in names
    for name in ("LICENSE", "uPlot.iife.min.js", "uPlot.min.css"):
        assert f"murmura/node/http/page/uplot/{name}" in names


@pytest.mark.filterwarnings("ignore:Python 3.14 will:DeprecationWarning")
def test_the_source_distribution_builds_the_same_wheel(wheel, tmp_path):
    build = [sys.executable, "-m", "hatchling", "build", "--directory", tmp_path, "--target"]
    subprocess.run([*build, "sdist"], cwd=REPOSITORY, check=True)
    shutil.unpack_archive(next(tmp_path.glob("*.tar.gz")), tmp_path)
    subprocess.run([*build, "wheel"], cwd=tmp_path / f"murmura-{murmura.__version__}", check=True)
    assert contents(tmp_path / wheel.name) == contents(wheel)


def test_there_is_one_version_number(machines):
    for command in ("murmura version", "python -m murmura version"):
        assert machines[0].run(command).split()[1] == murmura.__version__
    assert f"build {build_id()}" in machines[0].run("murmura version")
    paths = (path for name in ("deploy", ".github") for path in (REPOSITORY / name).rglob("*"))
    deploy = "".join(path.read_text() for path in paths if path.is_file())
    assert set(re.findall(r"murmura:(\d[\d.]*)", deploy)) == {murmura.__version__}
    changelog = (REPOSITORY / "CHANGELOG.md").read_text()
    assert re.search(r"## (\S+)", changelog)[1] == murmura.__version__


def test_the_stable_names_are_in_the_installed_modules(machines, installed):
    names = [name.partition(":") for name in recorded()]
    imports = (f"from {module} import {name}\n" for module, _, name in names if "." not in name)
    check = "import murmura.swarm.mode\nprint(murmura.swarm.mode.__file__)"
    assert machines[0].run_python("".join(imports) + check).startswith(str(installed.parent))


def test_the_modules_of_a_user_win_and_the_api_still_loads(machines):
    for name in ("swarm.py", "protocols.py", "moe/layer.py", "node/__init__.py", "node/config.py"):
        path = machines[0].home / name
        path.parent.mkdir(exist_ok=True)
        path.write_text("OWNER = 'user'")
    printed = machines[0].run_python(
        "from murmura import *\n"
        "import moe.layer, node.config, protocols, swarm\n"
        "print(moe.layer.OWNER, node.config.OWNER, protocols.OWNER, swarm.OWNER)"
    )
    assert printed.split() == ["user"] * 4


def test_other_programs_load_nothing_of_it(machines):
    code = "import sys; print(*(name for name in sys.modules if 'murmura' in name))"
    assert machines[0].run_python(code).split() == []
