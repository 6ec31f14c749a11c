"""docs/performance.md: a gossip run."""

import pytest

from testkit.journeys.pages import commands
from testkit.journeys.steps import finish, stop, write_letters
from testkit.validation import byte_model_loss

pytestmark = pytest.mark.process


def test_two_machines_export_the_same_model(machines):
    (train,) = commands("docs/performance.md", "Gossip")
    *_, join = commands("README.md", "Quick start")
    founder, joiner = machines
    letters = write_letters(founder)
    first = founder.start(f"{train} --stay")
    first.reaches("step")
    second = joiner.start(f"{join} --yes --stay", first.invite())
    reported = finish(first, second)
    first.expect("Validation loss: ")
    for machine in machines:  # the run may overfit, and each member has its own earlier models
        machine.run("murmura export last.safetensors --last")
    founder.run("murmura export result.safetensors")
    stop(first, second)

    ours, theirs = (machine.home / "last.safetensors" for machine in machines)
    assert ours.read_bytes() == theirs.read_bytes()
    saved, result = (founder.home / f"{name}.safetensors" for name in ("model", "result"))
    assert saved.read_bytes() == result.read_bytes()
    (run_file,) = founder.home.glob("**/texts/*.toml")
    loss = byte_model_loss(ours, run_file, *letters)
    assert loss == pytest.approx(reported, abs=1e-3)
    assert loss < 1.5
