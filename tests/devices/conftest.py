"""The files `cases_*.py` need a process of their own: `test_devices.py` starts it."""

import gc

import pytest

from murmura.swarm.runtime.hosting import device


@pytest.fixture
def card(monkeypatch):
    """The GPU's state, with default limits."""
    from tests.devices.card import state

    monkeypatch.setattr(device, "choice", device.Choice())
    gc.collect()
    gc.freeze()  # later collections skip the libraries
    state.reset()
    yield state
    state.reset()
