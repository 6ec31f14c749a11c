"""The files `cases_*.py` need a process of their own: `test_devices.py` starts it."""

import gc

import pytest


@pytest.fixture
def card():
    """The simulated accelerator's state, with default limits."""
    from tests.devices.card import state

    gc.collect()
    gc.freeze()  # later collections skip the libraries
    state.reset()
    yield state
    state.reset()
