"""What `murmura new` chooses for a pipeline's links, batch and stages."""

import dataclasses
import itertools
import math

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.node.commands.cli.options import Speeds
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.fitting import Fitter, Setup
from murmura.node.commands.create.job_time import duration_advice
from murmura.node.commands.create.link import adapted_to_link, with_activations
from murmura.node.stored.forecast.memory import Memory
from murmura.node.stored.forecast.plan import plan_for
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.model import LoraSpec
from murmura.protocols.shown import duration
from murmura.swarm.inputs.models.cut import cost_of, cut_for, layers_for_speed
from testkit.node.create.findings import findings

MODEL = HuggingFaceSpec(
    kind="huggingface",
    sha256="0" * 64,
    parameters=32_763_876_352,
    layers=64,
    width=5120,
    vocabulary=152_064,
    context=512,
    lora=LoraSpec(rank=16, alpha=32.0, targets=tuple("qkvogud")),
    base_bits=4,
)
FOUND = findings(MODEL, context=512)
NARROW = findings(dataclasses.replace(MODEL, width=512, layers=6), context=512)
"""Its rates are above the minimum."""


def choices(**options):
    return Choices(name="large", stages=3, rank=16, **options)


@pytest.mark.parametrize("tokens", [10**5, 10**7])
@pytest.mark.parametrize(
    ("mbit", "tflops", "kind"),
    [(20, (30,), "int4"), (1000, (30,), "int8"), (20, (), "int8"), (20, (1,), "int8")],
)
def test_four_bits_are_chosen_only_if_the_machines_would_wait(mbit, tflops, kind, tokens):
    given = choices(upload=mbit * 1e6 / 8, tflops=tflops, tokens=tokens)
    draft = with_activations(draft_run(given, FOUND), given, FOUND, print)
    assert draft.run().table.activations == kind


@pytest.mark.parametrize(("samples", "batch"), [(800, 8), (4000, 20), (10**4, 48), (10**6, 48)])
def test_microbatches_and_the_rate_grow_once_a_run_has_steps_to_spare(samples, batch):
    run = draft_run(choices(tokens=samples * 513), NARROW).run()
    small = draft_run(choices(tokens=samples * 513, batch=8), NARROW).run()
    assert run.table.microbatches == batch
    assert run.optimizer.lr / small.optimizer.lr == pytest.approx(math.sqrt(batch / 8), rel=0.05)


def test_a_faster_machine_gets_more_layers_as_far_as_its_memory_allows():
    def run_of(setup):
        draft = draft_run(choices(), FOUND)
        return draft.with_keys("pipeline", {"layers": setup.layers or None}).run()

    def layers(*gigabytes):
        machines = [Memory(size << 30) for size in gigabytes]
        fitter = Fitter(run_of, machines, pretrained=True, speeds=(2, 1, 1))
        return fitter.choose(Setup(rank=16, base_bits=4, stages=3), print).layers

    assert layers(24) == (33, 16, 15)
    assert 22 < layers(12, 24, 24)[0] < 33


@given(st.tuples(*[st.floats(0.1, 10)] * 3), st.tuples(*[st.integers(3, 8)] * 3))
def test_no_cut_that_fits_has_a_faster_slowest_stage(speeds, most):
    model = dataclasses.replace(MODEL, layers=8, parameters=4 * 10**9)

    def slowest(layers):
        cuts = (cut_for(model, stages=3, stage=stage, layers=layers) for stage in range(3))
        return max(cost_of(model, cut) / speed for cut, speed in zip(cuts, speeds, strict=True))

    fitting = [c for c in itertools.product(*(range(1, n + 1) for n in most)) if sum(c) == 8]
    chosen = layers_for_speed(model, speeds, lambda stage, cut: len(cut.layers) <= most[stage])
    assert chosen in fitting
    assert slowest(chosen) == min(map(slowest, fitting))


@given(st.text("0123456789., -einfa"))
def test_any_text_gives_speeds_or_a_usage_error(text):
    try:
        speeds = Speeds()(text)
    except click.BadParameter:
        return
    assert all(0 < speed < math.inf for speed in speeds)


def test_new_states_the_time_that_plan_forecasts():
    given = choices(upload=5e6 / 8, tflops=(10, 20, 30), tokens=10**7)
    draft = adapted_to_link(draft_run(given, FOUND), given, FOUND, print)
    plan = plan_for(draft.run(), given.hardware(FOUND.machine), 3)
    line, *_ = duration_advice(draft.run(), given, FOUND)
    assert f"about {duration(plan.job_seconds)} on 3 machines" in line


@pytest.mark.parametrize("mbit", [0, 1, 1000])
def test_a_pipeline_fits_in_its_hours_with_its_transfers(mbit):
    given = choices(upload=mbit * 1e6 / 8, tflops=(30,), hours=10)
    run = adapted_to_link(draft_run(given, FOUND), given, FOUND, print).run()
    assert 9 < plan_for(run, given.hardware(FOUND.machine), 3).job_seconds / 3600 <= 10.1


def test_a_short_pipeline_makes_up_for_its_fewer_steps_with_its_rate():
    whole = dataclasses.replace(choices(tokens=96 * 512), stages=0)
    alone, staged = (
        draft_run(dataclasses.replace(whole, stages=stages), NARROW).run() for stages in (0, 2)
    )
    assert (alone.training.batch, staged.training.batch) == (1, 4)
    assert staged.optimizer.lr / alone.optimizer.lr == pytest.approx(2, rel=0.05)
    unwarmed = draft_run(dataclasses.replace(whole, stages=2, tokens=32 * 512), NARROW).run()
    assert unwarmed.optimizer.lr == alone.optimizer.lr
