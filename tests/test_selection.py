"""A long suite can be resumed, and its slices cover it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.selection import SLICES, slice_of

SUITE = """
from pathlib import Path
import pytest

@pytest.fixture(autouse=True)
def case(name):
    Path("ran", name).touch()
    yield
    assert name != "bad-end" or Path("mended").exists()

@pytest.mark.parametrize("name", ["good", "bad", "bad-end", "skipped"])
def test(name):
    if name == "skipped" and not Path("mended").exists():
        pytest.skip()
    assert name != "bad" or Path("mended").exists()
"""


def run(folder, *flags):
    """Return the exit code, and the names of the cases that ran."""
    (folder / "test_suite.py").write_text(SUITE)
    (folder / "ran").mkdir(exist_ok=True)
    environ = {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "tests.selection", *flags]
    ended = subprocess.run(command, cwd=folder, env=os.environ | environ, check=False)
    ran = list((folder / "ran").iterdir())
    for mark in ran:
        mark.unlink()
    return ended.returncode, {mark.name for mark in ran}


@pytest.mark.parametrize("workers", [(), ("-p", "xdist.plugin", "-n", "1")], ids=["alone", "xdist"])
def test_a_resumed_suite_repeats_only_what_has_not_passed(tmp_path, workers):
    flags = (*workers, "--resume=build/passed")
    assert run(tmp_path, *flags) == (1, {"good", "bad", "bad-end", "skipped"})
    (tmp_path / "mended").touch()
    assert run(tmp_path, *flags) == (0, {"bad", "bad-end", "skipped"})
    assert run(tmp_path, *flags) == (0, set())


def test_a_number_selects_one_slice(tmp_path):
    number = 12345 * SLICES + slice_of("test_suite.py::test[good]")
    assert run(tmp_path, f"--slice={number}") == (0, {"good"})


def test_no_test_starts_after_the_time_is_over(tmp_path):
    assert run(tmp_path, "--seconds=0") == (0, {"good"})


def test_files_with_a_selected_slow_test_start_first(tmp_path):
    for file, marker in (("x", "slow"), ("y", "process")):
        marked = SUITE.replace('"good"', f'pytest.param("{file}", marks=pytest.mark.{marker})')
        (tmp_path / f"test_{file}.py").write_text(marked)
    assert run(tmp_path, "--slow-first", "--seconds=0", "-m", "not slow") == (0, {"y"})
