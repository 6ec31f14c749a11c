"""docs/pipelines.md: three members tune a Hub model, one leaves for good, and the others finish."""

import re
import shutil

import pytest

from testkit.fakes import local_hub
from testkit.journeys.pages import blocks, commands
from testkit.journeys.steps import stop
from testkit.swarm.huggingface.families import write_family

pytestmark = pytest.mark.process

PAGE = "docs/pipelines.md"
SECTION = "Try it on a CPU"
ANSWERS = {"When do you open?": "At nine.", "Where is it?": "By the sea."}
STEPS = 300


@pytest.fixture
def base(machines, tmp_path):
    """A tiny model, which the machines can get only from a stand-in for the Hub."""
    folder = write_family(
        "smollm2", tmp_path / "base", num_hidden_layers=4, initializer_range=0.2, pad_token_id=None
    )
    with local_hub.serving(folder, local_hub.published_hashes(folder), "model") as hub:
        for machine in machines:
            machine.environment |= hub.environ(machine.home / "hub")
        yield folder


def with_tiny_model(owner, train):
    """Write 20 rows, and return the command that trains `STEPS` on them."""
    rows = [f"{q}{'?' * n},{a}" for n in range(10) for q, a in ANSWERS.items()]
    (owner.home / "faq.csv").write_text("\n".join(["question,answer", *rows]))
    train = train.replace("--epochs 30", "--epochs 45 --batch 3 --tflops 20 --upload 20Mbit")
    return train.replace("HuggingFaceTB/SmolLM2-135M-Instruct", local_hub.MODEL)


def test_a_run_is_forecast_before_it_starts(machines, base):
    new, plan = commands(PAGE, "At real size")
    owner = machines[0]
    owner.run(with_tiny_model(owner, new.replace("MODEL", f"{local_hub.MODEL} --epochs 30")))
    assert "limited by" in owner.run(plan)


@pytest.mark.parametrize("machines", [3], indirect=True)
def test_two_members_finish_what_three_began(machines, base):
    train, join, status, leave, recut, evaluate, halt, export = commands(PAGE, SECTION)
    owner, friend, leaver = machines
    first = owner.start(with_tiny_model(owner, train))
    second, third = (each.start(f"{join} --yes", first.invite()) for each in (friend, leaver))
    third.reaches("step")
    handed_over = int(re.search(r"handed over stage \d at step (\d+)", leaver.run(leave))[1])
    assert third.wait() == 0
    shutil.rmtree(leaver.home)
    assert handed_over < STEPS
    second.until(lambda: "murmura amend --recut" in friend.attempt(status).stdout, every_s=1.0)

    assert f"step {handed_over}" in owner.run(recut)
    for node in first, second:
        assert node.reaches("finished")["members_by_stage"] == [1, 1]
    assert "8 of 8" in friend.run(evaluate)
    friend.run(halt)
    assert second.wait() == 0
    first.expect("Saved: ")
    stop(first)
    shutil.rmtree(owner.home)

    friend.run(export)
    shutil.copytree(base, friend.home / local_hub.MODEL)
    (program,) = blocks(PAGE, "python", SECTION)
    asked = "".join(program.replace("When do you open?", question) for question in ANSWERS)
    assert friend.run_python(asked).splitlines() == list(ANSWERS.values())
