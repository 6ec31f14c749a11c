"""docs/lending.md: three runs from one invite."""

import json
import re

import pytest

from testkit.journeys.pages import commands
from testkit.journeys.steps import stop, write_letters

pytestmark = pytest.mark.process

TINY = """
[model]
layers = 2
width = 16
heads = 2
context = 16
[training]
steps = 24
batch = 4
evaluation_samples = 4
[optimizer]
warmup_steps = 2
"""
TABLES = {
    "gossip": "neighbours_to_start = 2",
    "pipeline": "stages = 2\nmicrobatches = 2",
    "moe": "grid = [2]\nk = 1\nhidden = 16\nnodes_to_start = 3",
}


def shrink(source, name, mode):
    """Keep the data and the owner of a generated run file."""
    kept = re.findall(r"(?ms)^\[(?:data|security)\].*?(?=^\[|\Z)", source.read_text())
    parts = (f'name = "{name}"\nmode = "{mode}"', *kept, TINY, f"[{mode}]", TABLES[mode])
    source.with_name(f"{name}.toml").write_text("\n".join(parts))


def finish(mode, *nodes):
    """Return the nodes' statuses once they have finished the run of this mode."""

    def finished(node):
        report = json.loads(node.machine.attempt("murmura status --json").stdout)
        return report.get("services", {}).get(mode, {}).get("finished") and report

    return [node.until(lambda node=node: finished(node), every_s=5.0) for node in nodes]


@pytest.mark.parametrize("machines", [3], indirect=True)
def test_three_members_complete_runs_of_three_modes_from_one_invite(machines):
    new_first, start, join, new_second, add, show = commands("docs/lending.md", "Teams")
    owner, friend, absent = machines
    write_letters(owner)
    owner.run(new_first)
    owner.run(new_second)
    shrink(owner.home / "first.toml", "first", "gossip")
    shrink(owner.home / "second.toml", "second", "pipeline")
    shrink(owner.home / "second.toml", "third", "moe")

    first = owner.start(start)
    first.expect("expected traffic: roughly")
    invite = json.loads(owner.run("murmura invite --json"))["invite"]
    second = friend.start(f"{join} --no-service", invite)
    third = absent.start(f"{join} --no-service --upload-mbit-s 80 --traffic-gb-month 5", invite)
    for member in (second, third):
        member.answer("Hours to train")
    *_, before = finish("gossip", first, second, third)
    stop(third)

    assert "only the run's owner" in friend.attempt(add).stderr
    owner.run(add)
    owner.run(add.replace("second", "third"))
    assert "third" in owner.run(show)
    first.expect("run: third")
    second.expect("run: third")
    third = absent.start("murmura run")
    reports = finish("moe", first, second, third)

    assert "run: second" not in third.text
    assert [report["network"]["faults"] for report in reports] == [0, 0, 0]
    assert all(report["run"]["private"] for report in reports)
    assert reports[2]["limits"]["upload_mbit_s"] == 80
    counts = [report["services"]["pausing"]["month_bytes"] for report in (before, reports[2])]
    assert counts[0] < counts[1]
    absent.run("murmura export third.safetensors")
    stop(first, second, third)
    finals = re.findall(r"final model: (\S+)", first.text)
    assert len(finals) == 2
    assert owner.run(f"murmura generate {finals[1]} --length 8")
