"""`murmura new` sizes a run for its members, their speed and their links."""

import re

import pytest

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.link import with_method
from murmura.node.commands.create.members import efficiency_advice, sized_for_members
from murmura.protocols.run import HuggingFaceSpec
from testkit.node.create.findings import findings

MODEL = HuggingFaceSpec(
    kind="huggingface",
    sha256="0" * 64,
    parameters=150_000_000,
    layers=16,
    width=768,
    vocabulary=49_152,
    context=2048,
)


def created(*, text=10**11, has_weights=False, mbit=20, tflops=18, **options):
    """Return the run, its length over that for one machine, and the report."""
    found = findings(MODEL, tokens=text, context=2048, has_weights=has_weights)
    choices = Choices(name="crowd", upload=mbit * 1e6 / 8, tflops=(tflops,), **options)
    lines = []
    alone = draft_run(choices, found)
    draft = sized_for_members(alone, choices, found, lines.append)
    if choices.run_mode == "collective":
        draft = with_method(draft, choices, found, lines.append)
    run = draft.run()
    report = "\n".join([*lines, *efficiency_advice(run, choices, found)])
    return run, run.training.steps / alone.run().training.steps, report


@pytest.mark.parametrize(
    "options", [{"expect": 16}, {"expect": 64}, {"members": 8}, {"expect": 8, "mode": "gossip"}]
)
def test_the_length_makes_up_for_the_stated_loss_of_efficiency(options):
    _, factor, report = created(**options)
    efficiency = int(re.search(r"about (\d+)% of what", report)[1]) / 100
    assert factor > 1
    assert 0.93 < factor * efficiency < 1.25


def test_more_members_slower_links_and_faster_machines_need_more_tokens():
    _, usual, _ = created(expect=16)
    assert created(expect=64)[1] > usual
    assert created(expect=16, mbit=1)[1] > usual
    assert created(expect=16, tflops=360)[1] > usual


def test_the_method_suits_the_number_of_members():
    assert [created(expect=n)[0].table.method for n in (2, 64)] == ["diloco", "lion"]


def test_expected_members_are_not_waited_for():
    run, _, report = created(expect=100, members=2)
    assert (run.table.peers_to_start, run.table.expected_peers) == (2, 100)
    assert "36 would wait for a seat" in report


@pytest.mark.parametrize("options", [{"tokens": 3 * 10**9}, {"has_weights": True}])
def test_a_chosen_length_and_that_of_fine_tuning_stay(options):
    _, factor, report = created(expect=16, mbit=1000, **options)
    assert factor == 1
    assert "A token teaches them about" in report


def test_scarce_text_limits_the_length():
    run, _, report = created(expect=64, text=10**9)
    assert run.training.steps * run.training.batch * 2048 == pytest.approx(4e9, rel=0.01)
    assert "add text" in report


def test_a_run_without_muon_keeps_the_earlier_recipe():
    assert created(expect=64, optimizer_bits=8)[0].table.recipe == "pretraining"


@pytest.mark.parametrize("own_data", [False, True])
def test_a_slow_founder_sets_no_pace_for_the_members_of_a_gossip_run(own_data):
    choices = Choices(name="crowd", mode="gossip", own_data=own_data)
    assert draft_run(choices, findings(MODEL, cores=1)).run().table.batch_every_s == 0
