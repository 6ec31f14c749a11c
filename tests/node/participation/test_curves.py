"""How long the rest will take, and the curves of a run of any length."""

from __future__ import annotations

import pytest

from murmura.node.daemon.participation.curves import WINDOW_S, Curves
from murmura.node.stored.history.sampling import Observation, observe
from murmura.node.stored.history.timeline import Timeline
from murmura.swarm.mode import Progress


def test_the_time_left_is_by_the_speed_of_the_last_minutes() -> None:
    curves = Curves()
    for second in range(1000):
        curves.take(float(second), Progress(step=second, steps=100_000))
    assert curves.seconds_left == pytest.approx(99_001, rel=0.01)
    for second in range(1000, 1000 + 2 * int(WINDOW_S)):
        curves.take(float(second), Progress(step=999 + (second - 999) // 10, steps=100_000))
    assert curves.seconds_left == pytest.approx(10 * (100_000 - 1119), rel=0.03)


def test_the_wait_for_the_first_step_does_not_count() -> None:
    curves = Curves()
    for second in range(561):
        curves.take(float(second), Progress(step=max(0, second - 440) // 60, steps=10))
    assert curves.seconds_left == 8 * 60


def test_it_is_not_said_before_it_can_be_and_is_nothing_at_the_end() -> None:
    curves = Curves()
    curves.take(0.0, Progress(step=None, steps=10))
    assert curves.seconds_left is None
    curves.take(1.0, Progress(step=5, steps=10))
    assert curves.seconds_left is None
    curves.take(20.0, Progress(step=3, steps=10))
    assert curves.seconds_left is None, "it went back to a checkpoint"
    curves.take(30.0, Progress(step=10, steps=10))
    assert curves.seconds_left == 0


def test_only_a_node_that_trains_leaves_points() -> None:
    curves = Curves()
    curves.take(0.0, Progress())
    for second in range(1, 9):
        curves.take(float(second), Progress(in_run=True, step=second, loss=1.0))
    assert curves.history.columns()["step"] == [1, 3, 5, 7]


def test_a_finished_node_keeps_the_curve_of_its_training() -> None:
    curves = Curves()
    for second in range(0, 10_000, 2):
        curves.take(float(second), Progress(in_run=True, step=min(second, 6), loss=1.0))
    assert curves.history.columns()["step"] == [0, 2, 4, 6]


def test_the_rate_of_the_whole_run_is_plotted_and_survives_a_restart() -> None:
    progress = Progress(in_run=True, step=5, steps=9, samples_per_second=9.0, steps_per_second=2.0)
    curves, timeline = Curves(), Timeline()
    curves.batch = 8
    curves.take(0.0, progress)
    assert curves.history.columns()["run_samples_per_second"] == [16.0]
    curves.restore(observe(timeline, Observation(progress=progress, time=0.0, at_s=0.0, batch=8)))
    assert curves.history.columns()["run_samples_per_second"] == [16.0]
