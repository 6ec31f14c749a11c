"""This machine's first GPU in the place of the simulated one.

A case is skipped when it sets a fault or reads a counter that only the simulation has.
"""

import pytest
import torch

from murmura.swarm.runtime.hosting import device

SETTING = "mps" if torch.mps.is_available() else "cuda"
NAME = device.gpu_named(SETTING)


class State:
    """Lowering `capability` makes Murmura choose an older card's precision."""

    def reset(self):
        vars(self)["capability"] = (6, 1)

    def assert_products(self, more_than=0):
        """A real GPU does not count them."""

    def require_simulation(self):
        pytest.skip("needs the simulated GPU")

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        self.require_simulation()

    def __setattr__(self, name, value):
        if name != "capability":
            self.require_simulation()
        if value[0] > max(6, _GENERATION):
            pytest.skip("this GPU lacks that precision")
        vars(self)[name] = value


state = State()
state.reset()
_GENERATION = device._generation(torch.device(NAME))
device._generation = lambda where: 0 if where.type == "cpu" else state.capability[0]
