"""A run is planned for the machine's whole card, whatever other programs hold of it."""

import json
from dataclasses import asdict

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.node.commands.cli.card_name import CardName
from murmura.node.commands.create.founder import FounderMachine
from murmura.node.machine.host import gpu_memory
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast import memory
from murmura.node.stored.forecast.cards import CARDS, card_named
from testkit.catalogue.plans import JOBS, plan


@pytest.fixture
def machine(monkeypatch, tmp_path):
    def machine(free_gigabytes, product="NVIDIA GeForce RTX 4090"):
        reading = gpu_memory.Reading(free_gigabytes << 30, 24 << 30, product=product)
        output = json.dumps({"cuda:0": asdict(reading)})
        monkeypatch.setattr(gpu_memory, "_QUERY", ("sh", "-c", 'printf %s "$0"', output))
        monkeypatch.setattr(gpu_memory, "_first_readings", {})
        monkeypatch.setattr(gpu_memory, "has_driver", lambda: True)
        monkeypatch.setattr(memory, "_smallest", lambda *_: 64 << 30)
        return FounderMachine.read(NodeConfig(device="auto"), 2, tmp_path / "new" / "state")

    return machine


@pytest.mark.parametrize(("free", "waits"), [(0, True), (5, True), (20, False)])
def test_a_busy_card_gives_the_same_run_and_its_node_waits(machine, free, waits):
    idle, busy = (plan(JOBS["8B, 10,000 instructions"], machine(each)) for each in (23, free))
    assert busy.run.run_id == idle.run.run_id
    assert any("other programs" in note for note in busy.notes) == waits
    memory.check_fits(busy.run, NodeConfig(device="auto"))
    if free:  # beside a card that is too full to test, the CPU trains meanwhile
        assert bool(memory.gpu_shortage(busy.run, NodeConfig(device="auto"))) == waits


def test_the_speed_of_an_unknown_card_is_called_assumed(machine):
    assert "RTX 4090" in machine(23).compute.one
    assert "assumed" in machine(23, "Radeon").compute.one


@pytest.mark.parametrize(
    ("typed", "name"),
    [
        ("Tesla T4", "T4"),
        ("rtx3060ti", "RTX 3060"),
        (" 4090 ", "RTX 4090"),
        ("NVIDIA A100-SXM4-80GB", "A100"),
        ("NVIDIA A10", "A10"),
        ("NVIDIA GeForce RTX 4090 Laptop GPU", "RTX 4090 Laptop"),
        ("4050 mobile", "RTX 4050 Laptop"),
        ("GeForce RTX 2070 with Max-Q Design", "RTX 2070 Laptop"),
    ],
)
def test_cards_as_people_and_drivers_name_them(typed, name):
    assert CardName()(typed) == name


def test_a_laptop_gpu_is_slower_than_the_card_with_its_number():
    for card in CARDS:
        laptop = card_named(f"{card.name} Laptop GPU")
        assert laptop.tflops < card.tflops
        assert laptop.gigabytes <= card.gigabytes
        assert card_named(laptop.name) == laptop


@given(st.text() | st.text("RTXA 4090,-"))
def test_any_text_gives_a_card_or_a_usage_error(text):
    try:
        name = CardName()(text)
    except click.BadParameter:
        return
    assert name in [card.name for card in CARDS]
