"""The updates of scripts are weighted by the samples in their steps."""

import threading

import msgpack
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import murmura
from murmura.protocols.learning.step_sizes import (
    RATIO_MAX,
    StepSize,
    step_size_untrusted,
    step_weight,
)
from testkit.node.script.attaching import run_of
from testkit.node.script.scripts import play
from testkit.patience import PATIENCE_S

NUMBERS = st.one_of(st.integers(-5, 2**64 - 1), st.floats(), st.text(max_size=3), st.none())


def test_ranks_count_unless_all_state_their_samples():
    assert step_weight(StepSize(2, 12), [StepSize(1, 4)]) == 3
    assert step_weight(StepSize(2, 12), [StepSize(1, 4), StepSize()]) == 2
    assert step_size_untrusted(msgpack.packb({"partition": 0})) == StepSize()


@given(st.lists(st.fixed_dictionaries({"ranks": NUMBERS, "samples": NUMBERS}), min_size=1))
def test_no_record_gives_a_weight_beyond_the_limits(records):
    sizes = [step_size_untrusted(msgpack.packb(record)) for record in records]
    assert all(1 <= step_weight(size, sizes) <= RATIO_MAX for size in sizes)


@pytest.mark.parametrize(
    ("sizes", "expected"), [((None, None), 1.5), ((4, 12), 1.75), ((1, 10**9), 17 / 9)]
)
def test_the_mean_leans_toward_the_larger_batch(tmp_path, sizes, expected):
    def build():
        model = torch.nn.Linear(64, 64, bias=False)
        torch.nn.init.ones_(model.weight)
        return model

    both_started = threading.Barrier(2)

    def script(slope, batch_size):
        def body(swarm):
            model = build()
            optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
            with murmura.attach(optimizer, swarm, model=model, batch_size=batch_size):
                both_started.wait(PATIENCE_S)  # or the run's only round may begin without a step
                (slope * model.weight.sum()).backward()
                optimizer.step()
            return (1 - model.weight.detach()) / 0.01

        return body

    pair = murmura.DiLoCo(local_steps=1, peers_to_start=2, gather_floor_s=20.0)
    for moved in play(tmp_path, run_of(build(), pair, 1), *map(script, (1, 2), sizes)):
        torch.testing.assert_close(moved, torch.full_like(moved, expected), rtol=0, atol=0.02)
