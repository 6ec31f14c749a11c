"""What a run would take, before anybody starts."""

from __future__ import annotations

from dataclasses import replace

import click
import pytest

from murmura.node.commands.cli.options import Bandwidth
from murmura.node.stored.forecast.comparison import recommended
from murmura.node.stored.forecast.equivalents import in_other_modes
from murmura.protocols.run import RunSpec, run_from_plain
from murmura.swarm.collective import host_work
from testkit.node.forecast.runs import run_of
from tests.node.forecast.plans import plan

UPLOAD = 2.5e6


def times(run: RunSpec, nodes: int, *, upload_bytes_s: float = UPLOAD) -> float:
    parts = [30.0, 30.0, 30.0] if run.mode == "pipeline" else [10.0]
    return plan(run, nodes, parts, alone=10.0, upload_bytes_s=upload_bytes_s).times_one_machine


@pytest.fixture
def without_host_work(monkeypatch):
    monkeypatch.setattr(host_work, "BLOCKING_S_PER_100M", 0.0)
    monkeypatch.setattr(host_work, "CODEC_S_PER_100M", 0.0)


@pytest.mark.usefixtures("without_host_work")
def test_one_machine_is_as_fast_as_itself() -> None:
    found = plan(run_of("collective"), 1, [10.0], alone=10.0, upload_bytes_s=UPLOAD)
    assert found.times_one_machine == pytest.approx(1.0)
    assert found.seconds == pytest.approx(1000 * 16 / 10)
    assert found.sent_bytes_per_day == 0


@pytest.mark.parametrize("mode", ["collective", "gossip"])
@pytest.mark.usefixtures("without_host_work")
def test_with_endless_lines_each_machine_counts_whole(mode: str) -> None:
    table = {"gather_floor_s": 0.0} if mode == "collective" else {}
    assert times(run_of(mode, **table), 6, upload_bytes_s=1e15) == pytest.approx(6, rel=1e-3)


def test_patience_for_slow_members_costs_equal_machines_nothing() -> None:
    patient = run_of("collective", gather_floor_s=20.0, gather_ceiling_s=60.0)
    assert times(patient, 3) == times(run_of("collective"), 3)


def test_a_slow_pipelines_traffic_includes_its_copies() -> None:
    def link_share(copies: str) -> float:
        run = run_of("pipeline", copies=copies)
        found = plan(run, 3, [0.3] * 3, alone=0.1, upload_bytes_s=UPLOAD)
        return found.sent_bytes_per_day / (86_400 * UPLOAD)

    assert link_share("always") - link_share("never") == pytest.approx(0.095, abs=0.002)


def full_pipeline() -> RunSpec:
    """With this many microbatches, filling the stages takes no noticeable time."""
    run = run_of("pipeline")
    table = replace(run.table, microbatches=1 << 16)
    return replace(run, table=table, training=replace(run.training, batch=1 << 16))


def test_in_a_full_pipeline_each_machine_counts_whole() -> None:
    assert times(full_pipeline(), 6, upload_bytes_s=1e15) == pytest.approx(6, rel=1e-3)


@pytest.mark.parametrize(
    ("microbatches", "samples_s", "tensor_s", "step_s", "limit"),
    [
        (16, (1, 1, 2), 0.1, 4 + 0.4 + 15 * 2, "the computation of stage 2"),
        (16, (1, 1, 2), 3, 4 + 12 + 15 * 6, "the upload link of stage 1"),
        (1, (1, 1, 1), 0.1, 16 * 3.4, "too few microbatches to fill the stages"),
        (16, (1e-9,) * 3, 1e-9, 0, "network latency"),
    ],
)
def test_a_pipeline_fills_and_then_follows_its_busiest_part(
    microbatches, samples_s, tensor_s, step_s, limit
) -> None:
    run = run_of("pipeline", microbatches=microbatches, direct=True)
    rates = [1 / seconds for seconds in samples_s]
    found = plan(run, 3, rates, alone=1.0, upload_bytes_s=128 * 256 * 4 / tensor_s)
    assert 16 / found.samples_per_second == pytest.approx(step_s + 6.5 * 0.05)
    assert found.limit == limit


def test_machines_are_shared_out_among_parts_that_cost_more_and_less() -> None:
    run = full_pipeline()
    found = [
        plan(run, nodes, [40.0, 40.0, 20.0], alone=10.0, upload_bytes_s=1e15).samples_per_second
        for nodes in (3, 4, 5, 7)
    ]
    assert found == pytest.approx([20, 40, 40, 60], rel=1e-3)


def test_a_pipeline_over_thin_lines_is_slower_than_one_machine() -> None:
    """It sends activations for every sample, the others send models now and then."""
    assert times(run_of("pipeline"), 6, upload_bytes_s=1e5) < 1 < times(run_of("collective"), 6)


def test_many_replicas_wait_for_their_gradients() -> None:
    wide = run_of("pipeline", width=2048)
    assert times(wide, 3) / 3 > 2 * times(wide, 12) / 12


def test_a_slow_line_sends_no_more_than_it_can() -> None:
    found = plan(run_of("gossip", width=2048), 8, [10.0], alone=10.0, upload_bytes_s=UPLOAD)
    assert found.sent_bytes_per_day == pytest.approx(86_400 * UPLOAD)
    assert found.times_one_machine == pytest.approx(8)


def test_of_modes_that_are_as_fast_the_one_that_sends_least_is_taken() -> None:
    modes = [run_of("gossip"), run_of("collective", codec="e3m0")]
    found = [plan(run, 8, [10.0], alone=10.0, upload_bytes_s=UPLOAD) for run in modes]
    chosen = recommended(found)
    assert chosen is not None
    assert chosen.mode == "collective"
    assert recommended([]) is None


def test_a_run_is_tried_in_all_modes_that_can_train_it() -> None:
    found = list(in_other_modes(run_of("collective")))
    assert [run.mode for run in found if isinstance(run, RunSpec)] == [
        "collective",
        "pipeline",
        "gossip",
    ]
    assert [run.training for run in found if isinstance(run, RunSpec)] == [found[0].training] * 3  # type: ignore[union-attr]


def test_a_mode_that_cannot_train_it_says_why() -> None:
    digits = {"name": "x", "mode": "gossip", "data": {"kind": "digits"}, "model": {"kind": "mlp"}}
    (why,) = [other for other in in_other_modes(run_from_plain(digits)) if isinstance(other, str)]
    assert why.startswith("pipeline: model.kind")


@pytest.mark.parametrize(
    ("text", "bytes_s"),
    [("20", 2.5e6), ("20Mbit", 2.5e6), ("20 mbit/s", 2.5e6), ("20Mbps", 2.5e6), ("1Gbit", 1.25e8), ("0.5 Mbit", 62_500)],
)  # fmt: skip
def test_a_line_as_people_write_it(text: str, bytes_s: float) -> None:
    assert Bandwidth().convert(text, None, None) == bytes_s


@pytest.mark.parametrize("text", ["", "fast", "0", "-3", "20MB"])
def test_what_is_no_line_is_refused(text: str) -> None:
    with pytest.raises(click.BadParameter):
        Bandwidth().convert(text, None, None)
