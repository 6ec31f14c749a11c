"""`murmura bench --report` on the simulated accelerator."""

from __future__ import annotations

from dataclasses import replace

import pytest

from murmura.node.commands.report import random_run
from murmura.node.commands.report.figures import table
from murmura.node.commands.report.measure import measure
from murmura.node.errors import NodeError
from murmura.node.machine.host.config import NodeConfig
from testkit.node.report.sizes import TINY
from tests.devices.card import SETTING


@pytest.fixture
def report(card, monkeypatch):
    monkeypatch.setattr(random_run, "SIZES", (TINY,))
    return lambda say=print: measure(NodeConfig(device=SETTING), 0.0, say)


def test_both_loops_run_on_the_gpu_and_one_model_is_there_at_a_time(card, report):
    seen = []
    found = report(lambda phase: seen.append((card.products, card.used)))
    (_, unused), *_, (products, left) = seen
    assert card.products > products > seen[0][0]
    assert left == unused
    assert (found.device, found.gpus) == ("card:0 (simulated, 8 GB)", 1)
    assert found.agreement.gradient_error < 1e-4
    assert 16 * found.parameters < found.gpu_memory.peak_bytes <= card.peak
    assert any("peak GPU memory" in line for line in table(found))


def test_streamed_layers_are_compared_with_resident_ones(report, monkeypatch):
    monkeypatch.setattr(random_run, "SIZES", (replace(TINY, layers=3),))
    found = report()
    assert found.streaming.gradient_error < 1e-6
    assert min(found.streaming.speed_to_resident, found.streaming.bytes_per_second) > 0
    assert sum("streamed layers" in line for line in table(found)) == 3


@pytest.mark.slow
def test_inexact_products_show_in_the_agreement(card, report):
    card.product_factor = 1.002
    assert report().agreement.gradient_error > 1e-3


@pytest.mark.slow
def test_running_out_of_memory_is_explained(card, report):
    def say(phase):
        card.capacity = card.used if "plain" in phase else card.capacity

    with pytest.raises(NodeError, match="failed on this device: card out of memory"):
        report(say)


@pytest.mark.slow
def test_an_older_card_is_measured_in_float16(card, report):
    card.capability = 7, 5
    found = report()
    assert found.precision == "float16 autocast"
    assert 1e-5 < found.agreement.gradient_error < 0.01
