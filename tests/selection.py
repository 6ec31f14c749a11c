"""A pytest plug-in that divides the long suites: `--resume FILE`, and `--slice NUMBER`."""

import zlib
from pathlib import Path

import pytest

SLICES = 100


def pytest_addoption(parser):
    parser.addoption(
        "--resume",
        type=Path,
        metavar="FILE",
        help="omit the tests that this file lists, and add those that pass",
    )
    parser.addoption(
        "--slice",
        type=lambda text: int(text) % SLICES,
        metavar="NUMBER",
        help=f"run one of {SLICES} disjoint slices, which this number selects",
    )


def pytest_configure(config):
    config.pluginmanager.register(Selection(config))


def slice_of(test_id):
    return zlib.crc32(test_id.encode()) % SLICES


class Selection:
    """With pytest-xdist, the workers select, and only the controller reads and writes the file."""

    def __init__(self, config):
        self._slice = config.getoption("slice")
        self._file = None
        self._passed = set()
        self._passing = set()
        if hasattr(config, "workerinput"):
            self._passed = set(config.workerinput["passed"])
        elif file := config.getoption("resume"):
            self._file = file.absolute()
            file.parent.mkdir(parents=True, exist_ok=True)
            file.touch()
            self._passed = set(file.read_text().splitlines())

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        """A worker that replaces a crashed one must select the same tests as the others."""
        node.workerinput["passed"] = list(self._passed)

    def pytest_collection_modifyitems(self, config, items):
        config.hook.pytest_deselected(items=[item for item in items if not self._is_due(item)])
        items[:] = filter(self._is_due, items)

    def pytest_runtest_logreport(self, report):
        if report.when == "call" and report.passed:
            self._passing.add(report.nodeid)
        is_clean_end = report.when == "teardown" and report.passed
        if self._file and is_clean_end and report.nodeid in self._passing:
            with self._file.open("a") as file:
                file.write(f"{report.nodeid}\n")

    def pytest_sessionfinish(self, session, exitstatus):
        if self._passed and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK

    def _is_due(self, item):
        is_in_slice = self._slice in (None, slice_of(item.nodeid))
        return is_in_slice and item.nodeid not in self._passed
