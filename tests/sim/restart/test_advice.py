"""Seeds in which only an operator may resume the run, by the command that the status names."""

import pytest

from tests.sim.engine.checker import ViolationError
from tests.sim.engine.runner import run_seed
from tests.sim.restart.subject import SUBJECT

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.parametrize("seed", [10526, 10790, 12907, 40339])
def test_every_waiting_node_names_the_command_and_it_resumes_the_run(seed):
    worlds = []
    with pytest.raises(ViolationError, match="liveness"):
        run_seed(SUBJECT, seed, on_world=worlds.append)
    [world] = worlds
    waiting = [peer for peer in world.peers.values() if peer.up and peer.waits]
    assert all("`murmura resume --force`" in peer.core.waiting_because for peer in waiting)
    chosen = next(peer for peer in waiting if "resumes from step" in peer.core.waiting_because)
    chosen.core.force()
    chosen.has_word = world.operator_spoke = True
    world.clock.run_until(world.clock.now_s + world.scaled(60.0))
    assert world.progress >= world.stages
