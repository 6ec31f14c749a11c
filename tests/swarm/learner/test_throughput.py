"""The moving averages of the status."""

import math

from murmura.swarm.learner.throughput import RecentBatches


def test_steps_before_a_script_reports_its_loss_count_only_as_samples():
    pace = RecentBatches(4)
    for now_s, loss in enumerate([math.nan, math.nan, 3.0, 1.0]):
        pace.trained(now_s, loss)
    assert (pace.loss, pace.samples_trained) == (2.0, 16)
