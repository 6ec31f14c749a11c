"""The GPU that the cases compute on: the simulated one, or with `make test-gpu` a real one."""

import os

import torch

if os.environ.get("TEST_GPU") == "real":
    from tests.devices.real import NAME, SETTING, state
else:
    from tests.devices.simulated import NAME, SETTING, state

__all__ = ["CARD", "NAME", "SETTING", "state"]

CARD = torch.device(NAME)
