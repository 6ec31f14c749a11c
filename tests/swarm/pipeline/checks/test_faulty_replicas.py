"""One member sends false gradients, sums, norms or progress; the run still equals one process."""

from __future__ import annotations

import dataclasses

import pytest
import torch
import trio

from murmura.protocols.pipeline.routing import wiring
from murmura.protocols.pipeline.steps import screening
from murmura.protocols.pipeline.steps.tally import Attempt
from murmura.protocols.run import DeadlineSpec
from murmura.swarm.pipeline import peer as peer_module
from murmura.swarm.pipeline.checks.sketch import Sketcher
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.runtime.calls import Answer
from testkit import virtual_time
from testkit.swarm.pipeline.small_swarm import open_swarm, small_run
from testkit.swarm.tiny import tiny_dataset

slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def no_random_checks(monkeypatch):
    monkeypatch.setattr(screening, "_TIME_SHARE", 0.0)


@pytest.fixture(autouse=True)
def every_replica_gets_work(monkeypatch):
    monkeypatch.setattr(wiring.Wiring, "_speed", lambda *_: 1.0)


@pytest.fixture
def only_the_bound(monkeypatch):
    monkeypatch.setattr(screening.Screening, "_is_unusual", lambda *_: False)


def train(
    fault, *, stages=(0, 1, 1), faulty=-1, trainers=None, run=None, exact=True, spot_share=0.0
):
    """Train with a node for each of `stages`; the first leads. Return the swarm and who was evicted."""
    run = run or small_run(stages=max(stages) + 1, replicas=1, steps=5, microbatches=12)

    async def main():
        async with open_swarm(run) as swarm:
            for stage in stages:
                await (await swarm.node(stage=stage, train=False)).serving.wait()
            nodes, first = swarm.nodes, swarm.newest.index
            assert tuple(node.peer.state.stage for node in nodes) == stages
            fault(nodes[faulty].peer)
            for node in nodes[:trainers]:
                node.peer.spot_checker.share = spot_share
                node.peer.train_on(tiny_dataset(run))
            await swarm.finished()
            if exact:
                swarm.check_equals_reference()
            views = [record.view for record in swarm.records.values() if record.index > first]
            return swarm, [
                at for at, node in enumerate(nodes) if any(node.peer_id not in v for v in views)
            ]

    return virtual_time.run(main)


def false_gradient(change):
    def fault(peer):
        stage, true = peer.host.stage, peer.host.stage.accumulate
        stage.accumulate = lambda own: true([change(g) for g in own] if stage.version >= 2 else own)

    return fault


def false_sum(factor):
    def fault(peer):
        true = peer.reduction._sum_chunk

        async def sum_chunk(exchange, mine, note, chunk):
            await true(exchange, mine, note, chunk)
            if exchange.asked.step > 2:
                exchange.summed[chunk] *= factor

        peer.reduction._sum_chunk = sum_chunk

    return fault


@slow
@pytest.mark.usefixtures("only_the_bound")
@pytest.mark.parametrize("trainers", [None, 1], ids=["text", "no text"])
@pytest.mark.parametrize(
    "fault",
    [
        false_gradient(lambda g: -1000 * g),
        false_sum(-1000),
        false_sum(1e60),
    ],
    ids=["gradient", "sum", "overflow"],
)
def test_nothing_beyond_the_bound_is_applied(fault, trainers):
    assert train(fault, trainers=trainers)[1] == [2]


@pytest.mark.parametrize(
    "fault",
    [false_gradient(torch.neg), pytest.param(false_sum(0), marks=slow)],
    ids=["flipped gradient", "empty sum"],
)
def test_an_unusual_gradient_is_checked_at_once(fault):
    assert train(fault)[1] == [2]


@slow
@pytest.mark.usefixtures("only_the_bound")
@pytest.mark.parametrize("stage", [0, 1, 2])
def test_random_checks_find_a_gradient_of_the_right_norm(monkeypatch, stage):
    monkeypatch.setattr(screening, "_TIME_SHARE", 100.0)
    assert train(false_gradient(lambda g: g.roll(1)), stages=(0, 1, 2, stage))[1] == [3]


@slow
def test_two_replicas_outvote_a_faulty_leader():
    assert train(false_gradient(lambda g: -1000 * g), stages=(0, 0, 0), faulty=0)[1] == [0]


@slow
def test_an_honest_gradient_beyond_the_bound_is_applied_unchanged(monkeypatch):
    monkeypatch.setattr(screening, "_BOUND", 1e-3)
    swarm, evicted = train(lambda peer: None, stages=(0, 1, 0, 1))
    assert not evicted
    assert all(node.peer.check.recomputed and not node.peer.check.rejected for node in swarm.nodes)


@slow
def test_wrong_inputs_from_another_stage_evict_no_honest_replica(monkeypatch):
    monkeypatch.setattr(screening, "_TIME_SHARE", 100.0)

    def fault(peer):
        true = peer.host.stage.forward
        peer.host.stage.forward = lambda x, key=None: -true(x, key=key)

    assert not {1, 2} & {*train(fault, stages=(0, 1, 1, 0), trainers=3, exact=False)[1]}


@slow
def test_a_repeated_step_does_not_reuse_a_corrupt_activation_gradient():
    def fault(peer):
        stage, true, factors = peer.host.stage, peer.host.stage.loss, [1e6]

        def loss(x, targets, *, count):
            result = true(x, targets, count=count)
            if stage.version == 3 and factors:
                result.grad_x.mul_(factors.pop())
            return result

        stage.loss = loss

    assert not train(fault, stages=(0, 1, 0), faulty=1)[1]


def other_rounding(peer):
    """Results differ by as much as those of a machine that computes in bfloat16."""
    stage, true = peer.host.stage, peer.host.stage._activations
    stage._activations = lambda x: (y := true(x)) * (1 + 0.07 * (1000 * y.detach()).sin())


@slow
@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        (other_rounding, []),
        (false_gradient(torch.neg), [3]),
        (false_gradient(torch.zeros_like), [3]),
    ],
    ids=["honest", "flipped", "idle"],
)
def test_at_four_bits_only_false_results_are_rejected(monkeypatch, caplog, fault, expected):
    monkeypatch.setattr(screening, "_TIME_SHARE", 100.0)
    run = small_run(stages=3, replicas=1, steps=5, microbatches=12)
    table = dataclasses.replace(run.table, activations="int4")
    run = dataclasses.replace(run, table=table, model=dataclasses.replace(run.model, width=64))
    swarm, evicted = train(fault, stages=(0, 1, 2, 0), run=run, exact=False, spot_share=1.0)
    check = swarm.nodes[0].peer.check
    assert evicted == expected
    assert check.recomputed
    assert bool(check.rejected) == bool(expected)
    assert "wrong result" not in caplog.text


def test_one_huge_norm_neither_erases_the_other_stage_nor_escapes_clipping(monkeypatch):
    applied, true = {}, HostedStage.apply_step

    def apply_step(stage, gradient, **options):
        applied[stage.stage] = float(gradient.norm())
        true(stage, gradient, **options)

    monkeypatch.setattr(HostedStage, "apply_step", apply_step)
    swarm, _ = train(false_gradient(lambda g: 1e12 * g), stages=(0, 1), exact=False)
    honest = swarm.newest.stages[0].squared_norm ** 0.5
    assert applied[0] > min(1.0, honest) / 101
    assert applied[1] <= swarm.run.optimizer.clip_norm


@slow
@pytest.mark.parametrize("lie", ["working", "counted"])
def test_a_member_that_fakes_progress_is_evicted(monkeypatch, lie):
    monkeypatch.setattr(peer_module, "_LEASE_S", 2.0)

    def fault(peer):
        true, report = peer.host._work, peer.ledger._tally_report

        async def work(trainer, call, *rest) -> Answer:
            if call.count and call.step > 3:
                attempt = Attempt(call.generation, call.attempt)
                peer.ledger.tally.begin(call.step, call.microbatch, attempt, count=True)
                await trio.sleep_forever()
            return await true(trainer, call, *rest)

        if lie == "working":
            peer.host._work = work
        else:
            peer.ledger._tally_report = lambda: (
                dataclasses.replace(report(), counted=b"") if report().step > 3 else report()
            )

    run = small_run(replicas=1, steps=5, microbatches=12)
    run = dataclasses.replace(run, deadlines=DeadlineSpec(floor_s=0.5, ceiling_s=1.0))
    assert train(fault, run=run)[1] == [2]


def test_a_sketch_keeps_norms_however_the_vector_is_cut():
    vector = torch.randn(1_200_000, generator=torch.Generator().manual_seed(0))
    sketcher, parts = Sketcher(1), [slice(0, 700_001), slice(700_001, len(vector))]
    whole = sketcher.of_parts(vector, parts)
    starts = range(0, len(vector), 99_991)
    pieces = sum(sketcher.of_parts(vector[at : at + 99_991], parts, at) for at in starts)
    assert (whole - pieces).norm() < 1e-5 * whole.norm()
    assert whole.norm(dim=1).tolist() == pytest.approx(
        [float(vector[p].norm()) for p in parts], rel=0.1
    )
