"""A pytest plug-in that divides and orders the long suites."""

import math
import random
import time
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
        type=int,
        metavar="NUMBER",
        help=f"run one of {SLICES} disjoint slices, which this number selects",
    )
    parser.addoption(
        "--seconds",
        type=float,
        default=math.inf,
        help="skip the tests that would start this long after the first",
    )
    parser.addoption(
        "--slow-first",
        action="store_true",
        help="start with the files of slow and process tests, so that all workers end together",
    )


def pytest_configure(config):
    config.pluginmanager.register(Selection(config))


def slice_of(test_id):
    return zlib.crc32(test_id.encode()) % SLICES


def file_of(item):
    return item.nodeid.partition("::")[0]


def is_slow(item):
    return any(marker.name in ("slow", "process") for marker in item.iter_markers())


class Selection:
    """With pytest-xdist, the workers select, and only the controller reads and writes the file."""

    def __init__(self, config):
        self._slice = config.getoption("slice")
        self._seconds = config.getoption("seconds")
        self._deadline_s = None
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

    @pytest.hookimpl(trylast=True)  # after `-m` has selected
    def pytest_collection_modifyitems(self, config, items):
        config.hook.pytest_deselected(items=[item for item in items if not self._is_due(item)])
        items[:] = filter(self._is_due, items)
        if self._slice is not None:  # at its next turn, other files of the slice come first
            items.sort(key=lambda item: random.Random(f"{self._slice} {file_of(item)}").random())
        if config.getoption("slow_first"):
            slow = {file_of(item) for item in items if is_slow(item)}
            items.sort(key=lambda item: file_of(item) not in slow)

    @pytest.hookimpl(tryfirst=True)  # before any fixture
    def pytest_runtest_setup(self):
        if self._deadline_s is None:
            self._deadline_s = time.monotonic() + self._seconds
        elif time.monotonic() >= self._deadline_s:
            pytest.skip("the time of --seconds is over")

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
        is_in_slice = self._slice is None or self._slice % SLICES == slice_of(item.nodeid)
        return is_in_slice and item.nodeid not in self._passed
