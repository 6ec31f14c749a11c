"""Forecasts of gossip teams and remote experts, and the advice of `murmura new` that follows."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from murmura.moe.planning.timing import estimate, joiner_saves, load, step_time
from murmura.node.commands.cli.entry import run as cli
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.faster_mode import faster_mode_warning
from murmura.node.commands.create.run_file import create_run_file
from murmura.node.stored.forecast.equivalents import in_other_modes, with_best_activations
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.runtime.planning.estimates import MemberSpeed
from testkit.node.create.findings import cpu_machine
from testkit.node.forecast.runs import SPEED, write_run
from tests.node.forecast.plans import plan

HOME = 2.5e6
LAB = 12.5e9
GB = 1 << 30
MOE = f"""
[model.mixture]
experts = 16
active = 2
parameters = {32 * 16 * 3 * 4096 * 1024}
[moe]
grid = [16]
hidden = 1024
recipe = "pretraining"
trunk_codec = "e3m0"
average_every = 16
snapshot_every_s = 600
"""


@pytest.fixture
def run_file(tmp_path):
    return write_run(tmp_path, MOE, mode="moe")


@pytest.fixture
def runs(run_file):
    return {run.mode: run for run in in_other_modes(read_run_file(run_file))}


def test_remote_experts_wait_for_the_link_at_home_and_for_the_transport_in_a_lab(run_file, capsys):
    def planned(upload):
        assert cli(["plan", str(run_file), *SPEED, "--upload", upload, "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    home = planned("20Mbit")
    rows = {row["mode"]: row for row in home["plans"]}
    assert rows.keys() == {"moe", "collective", "gossip", "pipeline"}
    assert "upload link" in rows["moe"]["limit"]
    assert rows["moe"]["sent_bytes_per_day"] == pytest.approx(86_400 * HOME)
    assert rows["moe"]["memory_bytes"] < rows["collective"]["memory_bytes"]
    assert home["recommended_mode"] in ("collective", "gossip")
    lab = planned("100Gbit")["plans"][0]
    assert "transport" in lab["limit"]
    assert lab["sent_bytes_per_day"] == pytest.approx(86_400 * 480e6)
    assert 100 * rows["moe"]["speedup"] < lab["speedup"] < 1


def test_a_mixture_in_another_mode_is_compared_with_remote_experts(runs):
    assert "moe" in [run.mode for run in in_other_modes(runs["collective"])]


@pytest.mark.parametrize("samples", [1, 33])
def test_any_validation_size_has_an_equivalent_pipeline(runs, samples):
    training = replace(runs["moe"].training, batch=64, evaluation_samples=samples)
    others = in_other_modes(replace(runs["moe"], training=training))
    assert "pipeline" in [run.mode for run in others]


def test_a_row_goes_once_to_a_host_that_has_any_of_its_experts(runs):
    reached = 1 - (8 / 16) * (7 / 15)
    rows = 32 * 500 * 32 * reached
    training = 5 * rows * 4096 * 1.0625
    assert 1.05 * training < load(runs["moe"], 2).sent_bytes < 1.15 * training  # with tests of loss
    assert load(runs["moe"], 1).sent_bytes == 0


def with_keys(run, **keys):
    return replace(run, table=replace(run.table, **keys))


@pytest.mark.parametrize(("saves", "hosts"), [(0.0, 1), (0.03, 1), (0.2, 2)])
def test_a_further_host_of_experts_is_a_spare_on_a_tie(runs, monkeypatch, saves, hosts):
    run = with_keys(runs["moe"], spares=True, nodes_to_start=1)
    alone = step_time(run, 1, [1.0], HOME)
    alone_s = load(run, 1).samples

    def forecast(run, nodes, *speeds, **options):
        return replace(alone, seconds=alone_s * (1 - saves) ** (nodes - 1))

    monkeypatch.setattr("murmura.moe.planning.timing.step_time", forecast)
    assert estimate(run, 2, MemberSpeed(1.0, 0.0, HOME, (1.0,))).active_nodes == hosts
    assert joiner_saves(run, 1, 1.0, HOME) == pytest.approx(saves * (hosts - 1))


def test_four_bit_rows_halve_the_traffic(runs):
    coarse = load(with_keys(runs["moe"], activations="int4"), 2).sent_bytes
    assert coarse / load(runs["moe"], 2).sent_bytes == pytest.approx(2052 / 4352)


@pytest.mark.parametrize(
    ("activations", "samples_per_s", "limit"),
    [("int8", 1000, "transport"), ("int4", 1, "encoding")],
)
def test_a_faster_link_does_not_outrun_the_transport_or_the_codec(
    runs, activations, samples_per_s, limit
):
    """The model is small, so that a CPU computes a row sooner than it encodes it."""
    run = with_keys(runs["moe"], activations=activations)
    mixture = replace(run.model.mixture, parameters=32 * 16 * 3 * 4096 * 8)
    model = replace(run.model, mixture=mixture, parameters=mixture.parameters + 10**8)
    run = replace(run, model=model, table=replace(run.table, hidden=8))
    fast, faster = (step_time(run, 4, [samples_per_s], upload) for upload in (LAB / 10, LAB))
    assert fast == faster
    assert limit in fast.limit
    assert fast.seconds > load(run, 4).sent_bytes / 0.5e9


def test_a_gpu_spends_time_on_its_rows_even_if_the_link_keeps_up(runs):
    fine, coarse = (
        step_time(with_keys(runs["moe"], activations=kind), 4, [0.4], LAB)
        for kind in ("int8", "int4")
    )
    assert fine.limit == coarse.limit == "their own speed"
    assert coarse.utilization < fine.utilization < 1


@pytest.mark.parametrize(
    ("upload", "tflops", "recipe", "chosen"),
    [
        (HOME, 30, "pretraining", "int4"),
        (LAB, 0.1, "pretraining", "int8"),
        (HOME, 30, "fine-tuning", "int8"),
    ],
)
def test_four_bit_rows_are_for_pretraining_that_would_wait(runs, upload, tflops, recipe, chosen):
    hardware = Hardware(FlopRate.stated([tflops]), upload)
    run = with_best_activations(with_keys(runs["moe"], recipe=recipe), hardware, 4)
    assert run.table.activations == chosen


def test_a_gossip_team_finishes_sooner_and_a_slow_link_costs_quality(runs):
    def planned(nodes, upload):
        return plan(runs["gossip"], nodes, alone=20, upload_bytes_s=upload)

    fast = planned(4, LAB)
    slow = planned(4, HOME / 5)
    assert planned(1, LAB).seconds == pytest.approx(4 * fast.seconds, rel=0.01)
    assert slow.speedup / slow.times_one_machine < 0.9 * fast.speedup / fast.times_one_machine
    assert slow.sent_bytes_per_day == pytest.approx(86_400 * HOME / 10, rel=0.1)


@pytest.mark.parametrize(
    ("mode", "upload", "memory", "advised"),
    [
        ("moe", 0, 999, "--mode"),
        ("moe", HOME, 120, "--stages 3"),
        ("moe", HOME, 8, None),
        ("moe", LAB, 999, "--mode"),
        ("collective", HOME, 999, None),
        ("gossip", HOME, 999, None),
    ],
)
def test_new_warns_of_a_much_faster_mode_that_fits(runs, mode, upload, memory, advised):
    run = runs[mode]
    found = SimpleNamespace(machine=cpu_machine(64))
    choices = Choices(model="model", upload=upload, memory=(memory * GB,))
    lines = list(faster_mode_warning(run, choices, found))
    assert len(lines) == bool(advised)
    assert all(advised in line for line in lines)


@pytest.mark.parametrize("own_data", [False, True])
def test_new_lengthens_the_interval_of_gossip_for_a_slow_link(tmp_path, own_data):
    text = tmp_path / "text.txt"
    text.write_text("".join(f"line {number}\n" for number in range(5000)))

    def created(upload):
        said = []
        choices = Choices(mode="gossip", own_data=own_data, upload=upload)
        (tmp_path / "run.toml").write_text(create_run_file(str(text), choices, said.append))
        return read_run_file(tmp_path / "run.toml").table, " ".join(said)

    usual, _ = created(0)
    slow, said = created(100)
    assert created(LAB)[0] == usual
    assert slow.batches > usual.batches
    assert slow.lead_max == 2 * slow.batches * own_data
    assert "exchange fewer than 8 times" in said
