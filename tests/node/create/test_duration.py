"""The time that `murmura new` states includes the fixed cost of each step."""

import pytest

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.findings import Dataset, Findings

TEXT = Dataset(table={}, context=16, sequences=4096, tokens=65_536, validation_sequences=0)


def length_and_seconds(monkeypatch, *, cores, **choices):
    stated = []
    monkeypatch.setattr("murmura.node.commands.create.drafting.duration", stated.append)
    draft = draft_run(Choices(**choices), Findings(data=TEXT, cores=cores))
    return draft.values()["training"]["tokens"], stated[0]


def test_no_number_of_cores_makes_a_step_take_less_than_a_millisecond(monkeypatch):
    _, seconds = length_and_seconds(monkeypatch, cores=64, batch=1, tokens=16 * 10_000)
    assert seconds > 10


@pytest.mark.parametrize("cores", [1, 64])
def test_small_steps_train_fewer_tokens_in_the_hours_asked_for(monkeypatch, cores):
    few, seconds = length_and_seconds(monkeypatch, cores=cores, batch=1, hours=1.0)
    many, _ = length_and_seconds(monkeypatch, cores=cores, batch=64, hours=1.0)
    assert seconds == pytest.approx(3600, rel=0.01)
    assert few < many / 2
