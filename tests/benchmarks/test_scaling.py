"""The scaling benchmark's interpolation and virtual time."""

import math
import random

import pytest

from benchmarks.scaling.baseline import length_to_reach
from benchmarks.scaling.swarm import VirtualSwarm
from murmura.protocols.collective.recipe import Cost
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.virtual.runs import new_file, parsed


@pytest.mark.parametrize("length", [0.1, 0.5, 0.7, 1.5])
def test_interpolation_is_exact_for_a_loss_that_is_linear_in_log_time(length):
    assert length_to_reach(-math.log(length), lambda at: -math.log(at)) == pytest.approx(length)


def test_a_loss_that_no_run_reaches_is_not_extrapolated():
    with pytest.raises(ValueError, match="bracket"):
        length_to_reach(0.0, lambda at: 1 / at)


def test_one_peer_trains_as_a_plain_loop_and_four_take_a_quarter_of_the_time(tmp_path):
    (tmp_path / "text.txt").write_text(random.Random(0).randbytes(2000).hex())
    run = parsed(new_file(tmp_path, {"layers": 1, "width": 8}, context=8, tokens=32 * 64))
    task = open_task(run)
    plain = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
    for _ in range(32):
        plain.train_batch()
    one, four = (VirtualSwarm(run, [Cost(1.0)] * peers).train() for peers in (1, 4))
    assert one.loss == pytest.approx(plain.evaluate().loss, abs=1e-4)
    assert (one.time, four.time) == (256, 64)
