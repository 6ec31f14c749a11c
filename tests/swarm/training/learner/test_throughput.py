"""The moving averages of the status."""

import math

from murmura.swarm.training.learner.throughput import RecentBatches


def test_steps_before_a_script_reports_its_loss_count_only_as_samples():
    pace = RecentBatches(4)
    for now_s, loss in enumerate([math.nan, math.nan, 3.0, 1.0]):
        pace.trained(now_s, loss)
    assert (pace.loss, pace.samples_trained) == (2.0, 16)


def test_the_loss_of_a_short_run_is_recent_and_that_of_a_long_one_smooth():
    pace = RecentBatches(4)
    for loss in [5.0] * 38 + [0.25] * 4:
        pace.trained(0.0, loss)
    assert pace.loss == 0.25
    for loss in [1.0] * 999 + [51.0]:
        pace.trained(0.0, loss)
    assert pace.loss == 2.0
