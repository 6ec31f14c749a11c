"""Members that share a run evaluate it no more often than its budget assumes."""

import pytest

from murmura.swarm.runtime.planning.watching import repeated_evaluations
from murmura.swarm.training.learner.learner import Learner
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

TO_START = {"collective": "peers_to_start", "gossip": "neighbours_to_start"}


@pytest.mark.parametrize("names", ["a", "abc"])
@pytest.mark.parametrize("mode", ["collective", "gossip"])
def test_a_group_repeats_only_the_first_and_the_last_evaluation(monkeypatch, mode, names):
    evaluated, evaluate = [], Learner.evaluate

    def counting(self, **options):
        evaluated.append(self.trained)
        return evaluate(self, **options)

    async def scenario(world):
        keys = {"training.steps": 48, "training.evaluate_every": 8}
        keys[f"{mode}.{TO_START[mode]}"] = None
        nodes = await Run(world, KINDS[mode].with_keys(keys)).start(**dict.fromkeys(names, ""))
        await world.until(lambda: all(node.progress.finished for node in nodes), 2000)
        most = 1 + 48 // 8 + repeated_evaluations(len(names), staged=False)
        assert 2 * len(names) < len(evaluated) <= most, evaluated

    monkeypatch.setattr(Learner, "evaluate", counting)
    play(scenario)
