"""When a new run gets 16-bit experts, and what is forecast and refused for it."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from murmura.node.commands.create.architecture import llama_of_size
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.fitting import NeedsStagesError
from murmura.node.commands.create.planning import planned_draft
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast.cards import CARDS
from murmura.node.stored.forecast.comparison import plans
from murmura.node.stored.forecast.disk import DiskUse, checkpoint_bytes
from murmura.node.stored.forecast.hardware import FlopRate
from murmura.node.stored.forecast.memory import forecasts
from murmura.node.stored.forecast.requirements import Storage
from murmura.node.stored.run_file.ineffective import ineffective_settings
from murmura.node.stored.run_file.reading import check_node_options
from murmura.protocols.collective.messages import HISTORY_MAX
from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.model import LoraSpec, MixtureSpec
from murmura.protocols.schema import SchemaError
from murmura.swarm.mode_info import NodeOptions
from testkit.catalogue.plans import machine_with
from testkit.node.create.findings import findings
from testkit.swarm.huggingface.lean import lean_run, learner_of, with_optimizer

MACHINE = machine_with("4090", gigabytes=32)


def planned(billions, found=None, **options):
    size = int(billions * 1e9)
    llama = llama_of_size(size, tokens=49_152, experts=16, stages=2)
    experts = 16 * 3 * llama.layers * llama.width * llama.hidden
    spec = HuggingFaceSpec(
        kind="huggingface",
        sha256="0" * 64,
        parameters=llama.parameters,
        layers=llama.layers,
        width=llama.width,
        vocabulary=llama.vocabulary,
        context=2048,
        mixture=MixtureSpec(experts=16, active=2, parameters=experts),
    )
    usual = findings(spec, tokens=10**11, context=2048, has_weights=False)
    found = replace(usual, **{"machine": MACHINE, "takes_lean_experts": True} | (found or {}))
    choices = Choices(name="job", size=size, moe=16, may_add_stages=True, **options)
    model = SimpleNamespace(spec_for=lambda choices, context: spec)
    return planned_draft(choices, found, model, lambda note: None).run()


def test_they_are_chosen_only_if_float32_does_not_fit_and_before_stages():
    assert not planned(1).has_lean_experts
    run = planned(3)
    assert (run.mode, run.has_lean_experts) == ("collective", True)
    with pytest.raises(NeedsStagesError):
        planned(8)


@pytest.mark.parametrize(
    "options",
    [{"expert_bits": 32}, {"optimizer_bits": 8}, {"found": {"takes_lean_experts": False}}],
)
def test_without_them_the_same_mixture_needs_stages(options):
    with pytest.raises(NeedsStagesError):
        planned(3, **options)


def test_the_flag_is_kept_or_refused_with_a_reason():
    assert planned(0.2, expert_bits=16).has_lean_experts
    with pytest.raises(ConfigError, match="with --expert-bits 16, the whole model needs"):
        planned(8, expert_bits=16)
    with pytest.raises(ConfigError, match="for training from scratch"):
        planned(0.2, {"has_weights": True}, expert_bits=16)
    with pytest.raises(ConfigError, match="no experts that can be trained in 16 bits"):
        planned(0.2, {"takes_lean_experts": False}, expert_bits=16)


def test_a_refusal_names_them_if_they_would_fit():
    with pytest.raises(ConfigError) as caught:
        planned(3, expert_bits=32, mode="collective")
    assert "`murmura new PATH --expert-bits 16`" in caught.value.hint


def test_a_slow_link_does_not_choose_a_method_that_they_exclude():
    slow = {"upload": 1e3, "members": 4}
    assert planned(0.2, **slow).table.method == "lion"
    assert planned(0.2, expert_bits=16, **slow).table.method == "diloco"


def test_plan_says_that_they_fit_and_why_other_modes_lack_them():
    machines = {"compute": FlopRate.of_gpu(), "memory": (MACHINE.memory,)}
    run = planned(3)
    found = plans(run, NodeConfig(), nodes=4, upload_bytes_s=2.5e6, seconds=0, **machines)
    assert (found.plans[0].mode, found.plans[0].fits) == ("collective", True)
    assert found.disk_bytes == DiskUse.of(run, run.model, 3).state_bytes
    assert any("gossip cannot have 16-bit experts" in line for line in found.impossible)


@pytest.mark.parametrize("card", CARDS, ids=lambda card: card.key)
def test_only_a_card_with_float16_products_trains_them_more_slowly(card):
    lean = planned(0.2, expert_bits=16)
    lean_s, plain_s = (
        FlopRate.of_gpu(card).speed(run, 1e9).sample_s
        for run in (lean, with_optimizer(lean, expert_bits=32))
    )
    assert lean_s >= 3 * plain_s if card.products == "float16" else lean_s == plain_s


def test_the_outer_state_is_forecast_on_disk_and_not_in_memory(tmp_path):
    run = planned(3)
    outer = 8 * run.model.parameters
    (part,) = forecasts(run)
    assert part.host_bytes < outer / 2
    stored = 4 * checkpoint_bytes(run, run.model) + 3 * outer  # see `checkpoints_kept`
    assert DiskUse.of(run, run.model, 2).state_bytes > stored + 2 * outer
    assert (
        Storage.of(run, NodeConfig(checkpoints=False, model="."), tmp_path).disk_bytes(1) == outer
    )


@pytest.mark.parametrize("billions", [0.08, 3])
def test_the_disk_forecast_covers_the_files_of_a_long_run(billions):
    """The temporary ones are an outer gradient, its remainder, a tested mean and a new best model."""
    run = planned(billions, expert_bits=16)
    vector = 4 * run.model.parameters
    checkpoints = 3 * (checkpoint_bytes(run, run.model) + 2 * vector) + 2e9  # with older ones
    being_written, outer, served, best, temporary = 2, 2, 2, 2, 4
    past_rounds = (HISTORY_MAX - 1) / 8
    peak = checkpoints + vector * (being_written + outer + served + best + temporary + past_rounds)
    assert peak <= DiskUse.of(run, run.model, 3).state_bytes <= 1.1 * peak


@pytest.mark.parametrize(
    "keys", [{}, {"expert_bits": 32}, {"expert_bits": 32, "experts": False}], ids=str
)
def test_the_forecast_of_a_checkpoint_is_its_size(tmp_path, keys):
    run = with_optimizer(lean_run(tmp_path), **keys)
    size = sum(tensor.nbytes for tensor in learner_of(run).state()[1].values())
    assert size <= checkpoint_bytes(run, run.model) < 1.05 * size


def test_settings_that_do_not_suit_them_are_refused_or_reported():
    run = planned(3)
    for keys in ({"experts": False}, {"expert_scale": 0.1}):
        with pytest.raises(SchemaError, match="set experts = true, without expert_scale"):
            with_optimizer(run, **keys)
    lora = LoraSpec(rank=1, alpha=1.0, targets=("q_proj",))
    for keys, reason in (({"mixture": None}, "model.mixture"), ({"lora": lora}, "frozen ones")):
        with pytest.raises(SchemaError, match=reason):
            replace(run, model=replace(run.model, **keys))
    check_node_options(run, NodeOptions(device="all"))
    with pytest.raises(ConfigError, match="trains on one device"):
        check_node_options(run, NodeOptions(device="cuda:0,cuda:1"))
    assert not ineffective_settings(with_optimizer(run, expert_momentum=0.5))
    assert ineffective_settings(with_optimizer(run, expert_bits=32, expert_momentum=0.5))
