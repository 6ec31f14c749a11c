"""The public run of docs/connecting.md, and the README's demo."""

import pytest

from testkit.journeys.pages import commands
from testkit.journeys.steps import finish, stop, watch, write_letters
from testkit.validation import byte_model_loss

pytestmark = pytest.mark.process


@pytest.mark.journey
def test_two_machines_train_on_a_text_across_a_restart(machines):
    start, join, status, resume, export, generate = commands("docs/connecting.md", "A public run")
    founder, joiner = machines
    letters = write_letters(founder)
    write_letters(joiner)

    first = founder.start(start)
    second = joiner.start(join, first.invite())
    second.reaches("step")
    watch(founder, status)
    done = first.reaches("run_samples_done")["run_samples_done"]
    stop(second, first)

    nodes = [machine.start(resume) for machine in machines]
    reported = finish(*nodes)
    resumed = nodes[0].reaches("finished")
    assert resumed["samples_trained"] <= resumed["run_samples"] - done
    founder.run(export)
    live = (founder.home / "letters.safetensors").rename(founder.home / "live")
    stop(*nodes)

    for machine in machines:
        machine.run(export)
        assert (machine.home / "letters.safetensors").read_bytes() == live.read_bytes()
    (run_file,) = founder.home.glob("**/texts/*.toml")
    assert byte_model_loss(live, run_file, *letters) == pytest.approx(reported, abs=1e-3)
    assert reported < 1.5  # untrained: ln 256 = 5.5; letter frequencies alone: 2.8
    assert joiner.run(f"{generate} --temperature 0").startswith("Dear friend, the")


def test_the_demo_passes_its_own_checks(machines):
    (demo,) = commands("README.md", "What a node does")
    machines[0].run(demo)
    assert (machines[0].home / "murmura-demo.safetensors").is_file()
