"""The rates that users see of a run whose work is shared."""

import pytest

from murmura.node.daemon.participation.curves import Curves
from murmura.protocols.collective.recipe import Cost
from murmura.swarm.collective.workloads.throughput import Throughput
from murmura.swarm.mode import Progress
from murmura.swarm.training.learner.throughput import RecentBatches


def test_the_time_left_halves_one_round_after_a_peer_joins():
    throughput, pace, left_s = Throughput(8), Curves(), []
    for now_s, step, members in ((0, 0, 1), (10, 10, 1), (20, 20, 2), (30, 40, 2)):
        throughput.advanced(now_s, 8 * step, members)
        rate = (throughput.recent or 0) / 8
        pace.take(now_s, Progress(step=step, steps=1000, steps_per_second=rate))
        left_s.append(pace.seconds_left)
    assert left_s == [None, 990, 980, 480]
    assert throughput.overall == 8 * 40 / 30


def test_a_fetched_state_is_no_burst_of_speed():
    throughput = Throughput(8)
    for now_s, done in ((0, 0), (2, 9000)):
        throughput.jumped()
        throughput.advanced(now_s, done, 2)
        throughput.advanced(now_s + 1, done + 8, 2)
    assert throughput.recent == throughput.overall == 8


def test_measured_full_batches_replace_the_estimate():
    throughput = Throughput(8)
    assert throughput.alone(Cost(0.5)) == 2
    for samples in (8, 8, 8, 1, 1, 1, 1):
        throughput.stepped(samples, samples / 4)
    assert throughput.alone(Cost(0.5)) == 4


def test_the_own_rate_counts_actual_batch_sizes():
    pace = RecentBatches(8)
    for now_s, samples in enumerate((None, 2, 4)):
        pace.trained(now_s, 1.0, samples)
    assert (pace.samples_per_second, pace.samples_trained) == (3, 14)


def test_a_slow_machine_has_a_rate_too():
    pace = RecentBatches(4)
    for now_s in (0.0, 100.0):
        pace.trained(now_s, 1.0)
    assert pace.samples_per_second == pytest.approx(0.04)


def test_the_final_speedup_is_that_of_the_clock():
    """Alone, 100 steps of 1 s and 10 evaluations of 5 s take 150 s. Two peers evaluate half as often."""
    throughput, now_s = Throughput(8, evaluate_every=10), 0.0
    throughput.stepped(4, 30.0)  # the warm-up
    throughput.advanced(now_s, 0, 2)
    for step in range(1, 101):
        step_s = 0.6 if step <= 75 else 0.2  # the last steps are not typical
        throughput.stepped(4, step_s)
        now_s += step_s + 0.1
        if step % 20 == 0:
            throughput.evaluated(5.0)
            now_s += 5.0
        throughput.advanced(now_s, 8 * step, 2)
    speedup = throughput.overall / throughput.alone_overall(Cost(0.2 / 4))
    assert speedup == pytest.approx(150 / now_s)


def test_a_node_without_steps_in_the_measured_time_uses_its_estimate():
    assert Throughput(8).alone_overall(Cost(0.5)) == 2
