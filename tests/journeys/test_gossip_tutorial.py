"""The first section of the gossip tutorial."""

import re

import pytest

from testkit.journeys.pages import commands
from testkit.journeys.steps import finish, stop, write_letters
from testkit.validation import byte_model_loss

pytestmark = pytest.mark.process


def test_two_machines_export_the_same_model(machines):
    new, start, invite, join, export = commands("docs/tutorial-gossip.md", "Start a run")
    founder, joiner = machines
    letters = write_letters(founder)
    founder.run(new)
    first = founder.start(start)
    first.reaches("step")
    second = joiner.start(join, re.search(r"murmura1\S+", founder.run(invite))[0])
    reported = finish(first, second)
    for machine in machines:
        machine.run(export)
    stop(first, second)

    ours, theirs = (machine.home / "model.safetensors" for machine in machines)
    assert ours.read_bytes() == theirs.read_bytes()
    loss = byte_model_loss(ours, founder.home / "run.toml", *letters)
    assert loss == pytest.approx(reported, abs=1e-3)
    assert loss < 1.5
