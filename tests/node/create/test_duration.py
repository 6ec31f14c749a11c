"""`murmura new` forecasts the whole job, and keeps watching it to a tenth."""

import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.node.commands.cli import lending
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.founder import FounderMachine
from murmura.node.commands.create.job_time import duration_advice, timed_hardware, whole_job_seconds
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast import cpu_speed
from murmura.node.stored.forecast.hardware import FlopRate, Hardware
from murmura.node.stored.forecast.job import job_seconds
from murmura.node.stored.forecast.joining import RunState
from murmura.node.stored.forecast.plan import plan_for
from murmura.node.stored.forecast.requirements import Storage
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.model import LoraSpec
from testkit.node.create.findings import findings
from testkit.node.create.report import stated_seconds

MODEL = HuggingFaceSpec(
    kind="huggingface",
    sha256="0" * 64,
    parameters=134_515_008,
    layers=30,
    width=576,
    vocabulary=49_152,
    context=256,
    lora=LoraSpec(rank=16, alpha=32.0, targets=tuple("qkvogud")),
)


def tuning(rows, held_out=1000, **options):
    choices = Choices(name="rows", rank=16, passes=1.0, **options)
    found = findings(MODEL, tokens=256 * rows, context=256)
    found = replace(found, data=replace(found.data, validation_sequences=held_out))
    return draft_run(choices, found).run(), choices


def length_and_seconds(*, cores, **choices):
    found = findings(tokens=65_536, context=16, cores=cores)
    run = draft_run(Choices(name="text", **choices), found).run()
    plan = plan_for(run, Hardware(FlopRate.of_cpu(cores)), 1)
    return run.training.steps * run.training.batch, plan.job_seconds


def test_no_number_of_cores_makes_a_step_take_less_than_a_millisecond():
    short, long = (
        length_and_seconds(cores=64, batch=1, tokens=16 * steps)[1] for steps in (10_000, 20_000)
    )
    assert long - short > 10


@pytest.mark.parametrize("cores", [1, 64])
def test_small_steps_train_fewer_tokens_in_the_hours_asked_for(cores):
    few, seconds = length_and_seconds(cores=cores, batch=1, hours=1.0)
    many, _ = length_and_seconds(cores=cores, batch=64, hours=1.0)
    assert seconds == pytest.approx(3600, rel=0.01)
    assert few < many / 2


@given(
    rows=st.integers(80, 500) | st.integers(500, 10**7),
    held_out=st.integers(1, 10**4),
    group=st.sampled_from(
        [({}, 0), ({"expect": 4}, 6), ({"mode": "gossip", "members": 2}, 2), ({"stages": 3}, 2)]
    ),
)
def test_validation_keeps_a_curve_within_its_share_at_every_length(rows, held_out, group):
    options, repeats = group
    training = tuning(rows, held_out, **options)[0].training
    points = len({*range(0, training.steps, training.evaluate_every), training.steps})
    assert points >= (3 if rows < 10_000 else 20)
    assert 1 <= training.evaluation_samples <= held_out
    # With adapters, a forward pass is half of a row's training.
    assert (points + repeats) * training.evaluation_samples / 2 <= 0.07 * rows


def test_the_forecast_counts_quantization_on_the_cores_or_the_gpu():
    run, _ = tuning(100)

    def start_s(bits, compute):
        model = replace(run.model, parameters=8 * 10**9, base_bits=bits)
        return job_seconds(replace(run, model=model), 0, hardware=Hardware(compute))

    one, four, gpu = FlopRate.of_cpu(1), FlopRate.of_cpu(4), FlopRate.of_gpu()
    assert start_s(4, one) > start_s(8, one) > start_s(16, one) == start_s(16, gpu)
    assert start_s(4, one) > start_s(4, four) > start_s(4, gpu) > start_s(16, gpu)


def test_the_forecast_counts_the_validation_that_a_run_file_asks_for():
    run, _ = tuning(100)
    often, never = (
        replace(run, training=replace(run.training, evaluate_every=every, evaluation_samples=10))
        for every in (5, 0)
    )
    assert job_seconds(never, 1000) > 1010
    assert job_seconds(often, 1000) - job_seconds(never, 1000) == pytest.approx(1050, rel=0.05)


def test_the_stated_time_follows_the_measured_speed_but_the_run_does_not(monkeypatch):
    def forecast(flops):
        monkeypatch.setattr(cpu_speed, "core_flops", lambda: flops)
        run, choices = tuning(10_000)
        line, *_ = duration_advice(run, choices, findings(MODEL))
        return run.run_id, stated_seconds(line, 1), stated_seconds(line, 2)

    (slow_id, slow_s, pair_s), (fast_id, fast_s, _) = forecast(1e9), forecast(2e9)
    assert slow_id == fast_id
    assert slow_s / fast_s == pytest.approx(2, rel=0.1)
    assert 0.5 < pair_s / slow_s < 0.7


@pytest.mark.parametrize(
    ("width", "stages", "speedup"), [(576, 0, 1.4), (576, 2, 1.4), (448, 0, 1.0)]
)
def test_the_stated_time_allows_for_bfloat16_instructions(monkeypatch, width, stages, speedup):
    monkeypatch.setattr(cpu_speed, "core_flops", lambda: 1e9)
    found = findings(replace(MODEL, width=width), context=256)
    choices = Choices(name="rows", rank=16, passes=1.0, stages=stages)
    run = draft_run(choices, found).run()

    def seconds(**machine):
        hardware = timed_hardware(choices, replace(found.machine, **machine), width)
        return whole_job_seconds(run, hardware, max(1, stages))

    assert seconds() / seconds(has_cpu_bfloat16=True) == pytest.approx(speedup, rel=0.02)


@pytest.mark.parametrize("flops", [1e10, 1e11])
@pytest.mark.parametrize("flags", [set(), {"avx512_bf16"}])
def test_join_states_the_same_time_as_train(monkeypatch, tmp_path, flops, flags):
    monkeypatch.setattr(cpu_speed, "core_flops", lambda: flops)
    monkeypatch.setattr(cpu_speed, "cpu_flags", lambda: flags)
    config = NodeConfig(device="cpu")
    run, choices = tuning(1000)
    found = replace(findings(MODEL), machine=FounderMachine.read(config, 2, tmp_path))
    founder, *_ = duration_advice(run, choices, found)
    costs = "\n".join(lending._costs(run, RunState(), config, Storage(0, checkpoint_bytes=0)))
    time = re.search(r"Time: about (.*) in all", costs)[1]
    assert founder.endswith(f"or {time} with 20 Mbit/s of upload")
