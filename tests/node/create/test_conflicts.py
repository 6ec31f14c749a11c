"""Options that contradict each other, or that the mode lacks a feature for, are usage errors."""

from dataclasses import fields, replace

import pytest

from murmura.node.commands.cli.commands.new import command
from murmura.node.commands.cli.entry import run as cli
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.conflicts import refuse_conflicts
from murmura.node.modes import MODES
from murmura.protocols.run.tables import TABLES
from murmura.protocols.run.traits import Feature, modes_with, traits_of


def refusal(flags, capsys):
    assert cli(["new", "./data", *flags.split()]) == 2
    return capsys.readouterr().err


def test_the_options_are_the_fields_of_choices():
    options = {option.name for option in command.params} - {"text"}
    assert options == {field.name for field in fields(Choices) if field.compare}


def test_there_is_a_table_for_each_mode_that_declares_one():
    assert {mode for mode, info in MODES.items() if info.default_table} == set(
        modes_with(Feature.NEW)
    )


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--experts", "--experts requires --model"),
        ("--model ./m --experts --mode gossip", "excludes --mode"),
        ("--mode pipeline", "--mode pipeline requires --stages"),
        ("--rehearse", "--rehearse requires --model"),
        ("--moe 8", "--moe requires --size"),
        ("--fedprox 0", "--fedprox requires --own-data"),
        ("--size 1M --expert-bits 16", "--expert-bits requires --size with --moe"),
        ("--size 1M --moe 4 --expert-bits 16 --stages 2", "is for collective mode"),
        ("--size 1M --moe 4 --expert-bits 16 --mode gossip", "is for collective mode"),
        ("--model m --expert-bits 16 --own-data", "excludes --lora, --own-data"),
        ("--lora 4", "--lora require --model"),
        ("--memory 8GB,8GB", "--memory and --optimizer-bits require --model"),
        ("--model ./m --base-bits 8", "requires --lora"),
        ("--model ./m --memory 8GB,8GB --stages 3", "one for each of the --stages"),
        ("--model ./m --memory 8GB,8GB --members 3", "a multiple of --stages"),
        ("--model ./m --memory 8GB,8GB --tflops 3,2,1", "one for each of the --stages"),
        ("--model ./m --stages 3 --tflops 2,1", "--tflops takes one speed"),
        ("--size 1M --expect 64 --tflops 18,5", "give one typical speed"),
        ("--tflops 20,10", "requires --model"),
        ("--all-weights", "requires --model"),
        ("--gpu-memory 8GB", "requires --model"),
        ("--model m --all-weights --lora 4", "excludes --lora"),
        ("--expect 8 --own-data", "use --members"),
        ("--expect 8 --members 9", "must not be below"),
        ("--own-data --validation 0", "needs validation data"),
    ],
)
def test_a_conflict_is_named(flags, message, capsys):
    assert message in refusal(flags, capsys)


@pytest.mark.parametrize(
    ("flags", "mode", "feature"),
    [
        ("--stages 2 --own-data", "pipeline", Feature.OWN_DATA),
        ("--own-data --mode gossip --stages 2", "gossip", Feature.SPLIT_MODEL),
        ("--experts --memory 8GB,8GB", "routed", Feature.SPLIT_MODEL),
        ("--experts --upload 5Mbit", "routed", Feature.UPLOAD),
        ("--experts --shards", "routed", Feature.SHARDS),
        ("--experts --members 2", "routed", Feature.SHARED_MODEL),
        ("--experts --fedprox 0.1", "routed", Feature.SHARED_MODEL),
    ],
)
def test_a_missing_feature_is_refused_with_the_declared_reason(flags, mode, feature, capsys):
    assert traits_of(mode).lacks[feature] in refusal(f"--model ./m {flags}", capsys)


def test_a_mode_that_gains_a_feature_accepts_its_option(monkeypatch):
    monkeypatch.setattr(TABLES["pipeline"], "TRAITS", replace(traits_of("pipeline"), lacks={}))
    refuse_conflicts(Choices(model="m", stages=2, upload=1e6))
