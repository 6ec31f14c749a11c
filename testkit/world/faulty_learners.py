"""Faults of the simulated machines that train a whole model or a routed expert."""

from __future__ import annotations

import functools
from collections.abc import Callable
from unittest import mock

from torch import Tensor

from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.learner import Learner
from testkit.world import threads
from testkit.world.node import Node
from testkit.world.processes import CURRENT


def reverse_gradients(node: Node, when: Callable[[], bool]) -> Callable[[], None]:
    """Negate a machine's gradients while a condition holds, also after restarts. Return the repair."""
    _conditions()[node.name] = when
    return functools.partial(_conditions().__delitem__, node.name)


@functools.cache
def _conditions() -> dict[str, Callable[[], bool]]:
    """By machine. The first call patches this process, which is the simulation's own."""
    conditions: dict[str, Callable[[], bool]] = {}
    sound = Learner._differentiate

    async def is_faulty(name: str) -> bool:
        return name in conditions and conditions[name]()

    def differentiate(learner: Learner, batch: Batch) -> tuple[float, Tensor]:
        loss, gradient = sound(learner, batch)
        if (process := CURRENT.get()) and threads.wait(is_faulty, process.name):
            gradient.neg_()
        return loss, gradient

    mock.patch.object(Learner, "_differentiate", differentiate).start()
    return conditions
