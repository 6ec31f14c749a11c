"""Settings for all tests."""

import gc
import logging
import os
import tempfile
from collections import defaultdict

import pytest
from hypothesis import settings

for _name in os.environ.keys() - {"MURMURA_P2PD"}:  # of the developer's settings, only this applies
    if _name.startswith("MURMURA_"):
        del os.environ[_name]
os.environ["MURMURA_NOTICES"] = "off"  # never poll a cloud's metadata service
os.environ["MURMURA_NICE"] = "0"  # at its default priority, a daemon starves beside other tests
os.environ.setdefault("OMP_NUM_THREADS", "1")  # the workers of pytest-xdist already use every core
os.environ.setdefault("OMP_WAIT_POLICY", "passive")  # where a test asks for more threads

pytest.register_assert_rewrite("testkit")

# An example may be slow on a busy machine, and every run tries the same examples.
settings.register_profile("murmura", deadline=None, derandomize=True)
settings.load_profile("murmura")


def pytest_configure(config):
    """Tests must neither see the developer's own runs, keys and settings, nor add to them."""
    for name in ("XDG_STATE_HOME", "XDG_CONFIG_HOME"):
        folder = tempfile.TemporaryDirectory(prefix="state-")
        config.add_cleanup(folder.cleanup)
        os.environ[name] = folder.name


@pytest.fixture(autouse=True)
def _restore_logging():
    """Entry points and simulations configure logging, which must not affect the next test."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)
    logging.disable(logging.NOTSET)


def pytest_make_parametrize_id(val, argname):
    """Keep file contents out of test ids: archives contain the time, and workers must agree on ids."""
    return argname if isinstance(val, bytes) and len(val) > 16 else None


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items):
    """Mark all cases but the first of each `sampled` test as slow."""
    cases = defaultdict(list)
    for item in items:
        markers = {marker.name for marker in item.iter_markers()}
        if "sampled" in markers and not markers & {"slow", "soak"}:
            cases[item.function].append(item)
    for quick in cases.values():
        for item in quick[1:]:
            item.add_marker("slow")


def pytest_collection():
    """Importing creates millions of objects that are not garbage."""
    gc.disable()


def pytest_collection_finish():
    """Exempt the imported libraries from garbage collection, whose pauses would look like dead peers."""
    gc.collect()
    gc.freeze()
    gc.enable()
