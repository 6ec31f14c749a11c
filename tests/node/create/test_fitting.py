"""`murmura new` picks what fits, and forecasts separate the host from the GPU."""

import dataclasses

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.node.commands.cli.options import MemorySizes
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.fitting import Fitter, Setup
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast import memory
from murmura.node.stored.forecast.memory import Memory, check_fits, fitting_stages
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.model import LoraSpec
from murmura.swarm.inputs.models.footprint import Activations, Savings, whole
from testkit.node.create.findings import findings

GB = 1 << 30
MODEL = HuggingFaceSpec(
    kind="huggingface",
    sha256="0" * 64,
    parameters=1_812_039_680,
    layers=24,
    width=2048,
    vocabulary=49152,
)


def run_of(setup):
    model = MODEL
    if setup.rank:
        lora = LoraSpec(rank=setup.rank, alpha=32.0, targets=tuple("qkvogud"))
        model = dataclasses.replace(MODEL, lora=lora, base_bits=setup.base_bits or 16)
    choices = setup.applied_to(Choices(name="big"))
    draft = draft_run(choices, findings(model, context=model.context, cores=1))
    return draft.with_keys(choices.run_mode, {"layers": setup.layers or None}).run()


def choose(*sizes, pretrained=True, say=lambda _: None, **wanted):
    machines = [Memory(int(size * GB)) for size in sizes]
    return Fitter(run_of, machines, pretrained).choose(Setup(**wanted), say)


@pytest.mark.parametrize(
    ("size", "flags"),
    [
        (64, ""),
        (40, "--optimizer-bits 8"),
        (16, "--lora 16"),
        (4, "--lora 16 --base-bits 8"),
        (3, "--lora 16 --base-bits 4"),
    ],
)
def test_the_best_setup_that_fits_is_chosen_and_reported(size, flags):
    lines = []
    chosen = choose(size, say=lines.append)
    assert chosen.flags == flags
    assert lines[0].endswith(f"so the run uses {flags}") == bool(flags)
    check_fits(run_of(chosen), NodeConfig(device="cpu"), spare_bytes=size * GB)


def test_explicit_choices_are_kept_and_the_error_names_flags_that_fit():
    assert choose(4, rank=16, base_bits=16).flags == "--lora 16 --base-bits 16"  # it is streamed
    with pytest.raises(ConfigError) as caught:
        choose(4, rank=16, base_bits=32)
    assert "--lora 16 --base-bits 8`" in caught.value.hint
    assert "--lora 16 --base-bits 32 --stages 3`" in caught.value.hint
    with pytest.raises(ConfigError) as caught:
        choose(16, pretrained=False)
    assert "--lora" not in caught.value.hint


def test_unequal_machines_get_unequal_stages():
    chosen = choose(2, 6, stages=2, rank=16, base_bits=16)
    assert chosen.layers[0] * 3 < chosen.layers[1]
    assert fitting_stages(run_of(chosen), NodeConfig(memory_max_mb=2048, device="cpu")) == (0,)


def test_the_host_and_the_gpu_have_separate_budgets(monkeypatch):
    run = run_of(Setup())
    monkeypatch.setattr(memory, "gpu_memory_bytes", lambda _: 40 * GB)
    assert "on the GPU" in check_fits(run, NodeConfig(), spare_bytes=32 * GB)
    with pytest.raises(ConfigError):
        check_fits(run, NodeConfig(), spare_bytes=8 * GB)
    monkeypatch.setattr(memory, "gpu_memory_bytes", lambda _: 8 * GB)
    with pytest.raises(ConfigError) as caught:
        check_fits(run, NodeConfig(), spare_bytes=128 * GB)
    assert "--device cpu" in caught.value.hint


@given(st.integers(1, 8192), st.integers(0, 64 * GB))
def test_no_more_is_recomputed_than_the_budget_requires(tokens, budget):
    activations = Activations.of(MODEL, whole(MODEL))
    options = [Savings(), *(Savings(True, count) for count in range(25))]
    fitting = (option for option in options if activations.size(tokens, option) <= budget)
    assert activations.savings(tokens, budget) == next(fitting, options[-1])


@given(st.integers(1, 8192), st.integers(0, 8 * GB))
def test_the_larger_loss_chunks_of_a_gpu_fit_wherever_small_ones_do(tokens, budget):
    activations = Activations.of(MODEL, whole(MODEL))
    size = activations.size(tokens, activations.savings(tokens, budget, on_cpu=False))
    assert size <= max(budget, activations.size_within(tokens, budget))


def test_sizes_as_people_type_them():
    assert MemorySizes()("8GB, 1.5 gib,512M") == (8 * GB, 3 * GB // 2, GB // 2)


@given(st.text("0123456789., GMiB-e") | st.text())
def test_any_text_gives_sizes_or_a_usage_error(text):
    try:
        sizes = MemorySizes()(text)
    except click.BadParameter:
        return
    assert len(sizes) == text.count(",") + 1


@pytest.mark.parametrize("devices", ["cpu,cpu,cpu", "cuda:0,cuda:1,cuda:2"])
def test_each_further_device_takes_host_memory(monkeypatch, devices):
    monkeypatch.setattr(memory, "gpu_memory_bytes", lambda name: 40 * GB * ("cuda" in name))
    run, several = run_of(Setup()), NodeConfig(device=devices)
    (part,) = memory.forecasts(run)
    one, three = (
        memory.least_need(run, part, memory.local_memory(config))
        for config in (NodeConfig(device=devices.partition(",")[0]), several)
    )
    assert three.gpu_bytes == one.gpu_bytes
    assert three.host_bytes > one.host_bytes + 2 * 8 * part.parameters
    with pytest.raises(ConfigError, match="list fewer"):
        check_fits(run, several, spare_bytes=one.host_bytes)
