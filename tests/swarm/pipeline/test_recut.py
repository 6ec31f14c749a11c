"""From measured steps to a bottleneck and a new cut, and the state that crosses it."""

import dataclasses
from contextlib import suppress

import pytest
import torch
import trio
from hypothesis import given
from hypothesis import strategies as st

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.learning.validation import Validation
from murmura.protocols.pipeline.performance import (
    Capacity,
    Performance,
    Timing,
    performance_untrusted,
)
from murmura.swarm.pipeline.planning.arranging import Arranger
from murmura.swarm.pipeline.planning.bottleneck import bottleneck_of
from murmura.swarm.pipeline.planning.machines import capacity_of, machines_of
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.stage.parts import stage_specs
from murmura.swarm.pipeline.stage.throughput import PassTotals, StepMeter
from murmura.swarm.results.export.single_file import write_tensors
from murmura.swarm.runtime.state.best import BestStore
from murmura.swarm.runtime.state.portable import (
    adopt_best,
    best_tensors,
    portable_state,
    read_state,
)
from murmura.swarm.runtime.state.tensor_file import TensorReader
from testkit import virtual_time
from testkit.fakes.signer import SeededSigner
from testkit.swarm.pipeline.small_swarm import open_swarm, small_run
from testkit.swarm.tiny import tiny_run

PEERS = [SeededSigner(seed).peer_id for seed in range(6)]
RUN = tiny_run(microbatches=48)
RUN = dataclasses.replace(RUN, table=dataclasses.replace(RUN.table, direct=True))
RUN = dataclasses.replace(RUN, model=dataclasses.replace(RUN.model, layers=24, width=256))


def timing(speed=1.0, busy=0.5, link=0.1):
    return Timing(layers_per_second=speed, busy_share=busy, link_share=link)


def reports(*speeds, room=24, link=0.1):
    capacity = Capacity(first=room, middle=room, last=room, only=room)
    return {
        PEERS[n]: Performance(
            stage=n % 3, capacity=capacity, timing=speed and timing(speed, 1, link)
        )
        for n, speed in enumerate(speeds)
    }


def best_cut(run, found):
    return Arranger(run, machines_of(run, found), 1000).best_cut()


def speedup_of_recut(found, *, step_s, steps_left):
    arranger = Arranger(RUN, machines_of(RUN, found, step_s), steps_left, step_s)
    best = arranger.best(may_recut=True)
    return None if best.layout == arranger.present else steps_left * step_s / best.seconds


def test_one_step_gives_a_speed_and_a_long_wait_does_not_distort_the_shares():
    meter = StepMeter()
    totals = PassTotals(100.0, {"forward": (2.0, 4), "backward": (6.0, 4)})
    expected = timing(speed=5.0, busy=0.8, link=0.3)
    meter.end_step(110.0, totals, cost=10, sending_s=3.0)
    assert meter.timing == expected
    meter.end_step(120.0, totals, cost=10, sending_s=6.0)
    meter.end_step(999.0, totals, cost=10, sending_s=9.0)
    assert (meter.timing, meter.step_s) == (expected, 10.0)


@pytest.mark.parametrize(
    ("microbatches", "busy", "link", "kind", "stage"),
    [
        (48, (0.45, 0.5, 0.9), 0.6, "computation", 2),
        (48, (0.2, 0.2, 0.2), 0.9, "link", 1),
        (2, (0.45, 0.45, 0.45), 0.1, "microbatches", None),
        (48, (0.2, 0.2, 0.2), 0.1, "network", None),
    ],
)
def test_the_bottleneck_is_named(microbatches, busy, link, kind, stage):
    stages = [{PEERS[n]: timing(busy=busy[n], link=link * (n == 1))} for n in range(3)]
    found = bottleneck_of(tiny_run(microbatches=microbatches), stages)
    assert (found.kind, found.stage) == (kind, stage)


def test_the_fast_member_keeps_its_place_and_gets_more_layers():
    cut = best_cut(RUN, reports(1, 2, 1))
    assert cut.layers == (6, 12, 6)
    assert cut.hosts == tuple((peer,) for peer in PEERS[:3])
    assert best_cut(RUN, reports(1, 2, 1, room=10)).layers == (7, 10, 7)


@pytest.mark.parametrize(
    ("speeds", "layers"),
    [
        pytest.param((1, 1), (12, 12), id="one has left"),
        pytest.param((1, 1, 1, None), (6, 6, 6, 6), id="a new one is not timed yet"),
        pytest.param((1, 1, 1, 0.001), (8, 8, 8), id="one is too slow for a stage"),
        pytest.param((1e9, 1, 1), (20, 2, 2), id="one overstates its speed"),
    ],
)
def test_the_stages_follow_the_members(speeds, layers):
    assert best_cut(RUN, reports(*speeds)).layers == layers


@pytest.mark.parametrize(("mbit_s", "layers"), [(1000, (8,) * 3), (2, (4,) * 6)])
def test_replicas_stay_unless_their_all_reduce_is_slow(mbit_s, layers):
    run = dataclasses.replace(RUN, table=dataclasses.replace(RUN.table, upload_mbit_s=mbit_s))
    assert best_cut(run, reports(*[1] * 6)).layers == layers


def test_memory_limits_a_cut():
    three_layers = 3 * RUN.model.layer_parameters
    capacity = capacity_of(RUN, lambda part: part.parameters <= three_layers)
    assert capacity == Capacity(first=2, middle=3, last=2, only=0)
    with pytest.raises(ValueError, match="memory of 2 members"):
        best_cut(RUN, reports(1, 1, room=11))


def test_a_recut_is_suggested_only_if_it_pays():
    def suggested(found, steps_left=1000):
        return speedup_of_recut(found, step_s=400.0, steps_left=steps_left)

    assert suggested(reports(2, 1, 1)) == pytest.approx(4 / 3, rel=0.03)
    assert not suggested(reports(2, 1, 1), steps_left=1)
    assert not suggested(reports(2, 1, 1, link=0.95))
    assert not suggested(reports(1.2, 1, 1))


_LAYERS = st.integers(-1, 30)
_NUMBER = st.floats(0, 1) | st.floats()
_REPORTS = st.fixed_dictionaries(
    {
        "stage": st.none() | _LAYERS,
        "capacity": st.fixed_dictionaries(dict.fromkeys(Capacity.__slots__, _LAYERS)),
        "timing": st.none() | st.fixed_dictionaries(dict.fromkeys(Timing.__slots__, _NUMBER)),
    }
)


@given(_REPORTS)
def test_no_report_overloads_another_member(message):
    with suppress(RemoteProtocolError):
        found = reports(1, 1, 1, room=10) | {PEERS[3]: performance_untrusted(message)}
        cut = best_cut(RUN, found)
        speedup_of_recut(found, step_s=1.0, steps_left=1)
        assert sum(cut.layers) == 24
        for layers, hosts in zip(cut.layers, cut.hosts, strict=True):
            assert layers <= 10 or hosts == (PEERS[3],)


@pytest.mark.parametrize(("bits", "tolerance"), [(32, 0.0), (8, 0.1)])
def test_the_optimizer_state_moves_with_its_layers(bits, tolerance, tmp_path):
    def stages(count):
        run = tiny_run(stages=count, dtype="float32")
        run = dataclasses.replace(
            run, optimizer=dataclasses.replace(run.optimizer, state_bits=bits)
        )
        return [HostedStage(run, stage) for stage in range(count)]

    before, after = {}, {}
    for hosted in stages(3):
        hosted.apply_step(torch.linspace(1, 2, len(hosted.flat)), clip_scale=1.0, step=0)
        before |= portable_state(hosted.snapshot())
    write_tensors(tmp_path / "state", before, {})
    for hosted in stages(2):
        state = read_state(TensorReader(tmp_path / "state"), stage_specs(hosted))
        hosted.load(hosted.state() | state)
        after |= portable_state(hosted.snapshot())
    torch.testing.assert_close(after, before, rtol=tolerance, atol=0)


@pytest.mark.parametrize(("carried", "best_step"), [(True, 10), (False, 30)])
def test_the_best_model_after_a_recut_is_one_that_can_be_exported(carried, best_step, tmp_path):
    store = BestStore(tmp_path, RUN.run_id)
    for step, loss in ((0, 5.0), (10, 1.0), (20, 2.0)):
        store.record(Validation(step, loss))
    weight = torch.ones(2)
    best = best_tensors(store.history.best, {"w": 2 * weight}) if carried else {}
    write_tensors(tmp_path / "state", {"w": weight, "exp_avg/w": weight, **best}, {})
    adopt_best(tmp_path / "state", 25, store, only_known=False)
    store.record(Validation(30, 3.0))
    assert store.history.best.step == best_step
    assert [store.load(part)["w"].tolist() for part in store.parts] == [[2, 2]] * carried


@pytest.mark.slow
def test_a_held_run_commits_nothing_and_then_continues():
    async def main():
        async with open_swarm(small_run(replicas=1, steps=2)) as swarm:
            leader = await swarm.node()
            leader.peer.ledger.hold(held=True)
            await swarm.node()
            await trio.sleep(3 * swarm.run.deadlines.ceiling_s)
            assert (swarm.step, len(swarm.newest.members)) == (0, 2)
            leader.peer.ledger.hold(held=False)
            await swarm.finished()
            swarm.check_equals_reference()

    virtual_time.run(main)
