"""More real daemons than one group holds."""

import pytest
import torch

from murmura.node.commands.cli.commands.new import run_file_for
from testkit.node.processes import daemons
from testkit.swarm.data.corpus.runs import edited
from tests.devices.runs import start, until
from tests.processes.amending import weights

pytestmark = [pytest.mark.process, pytest.mark.slow]

SEATS, STEPS = 2, 1000
"""A slowed step takes a second, so the run outlasts every wait until the nodes are released."""


def collective(node, reached):
    """Wait for a condition on the mode's status, and return that status."""

    def holds(status):
        found = status["services"].get("collective", {})
        return "rounds" in found and reached(found)

    return until(node, holds)["services"]["collective"]


def trains_in_full_group(status):
    return status["steps_trained"] and status["group"] == SEATS


def test_a_peer_from_the_reserve_replaces_a_killed_member(tmp_path_factory):
    folder = tmp_path_factory.mktemp("r")
    (text := folder / "text.txt").write_text(" ".join(map(str, range(2000))))
    run = run_file_for(str(text), context=16, tokens=STEPS * 8 * 16)
    run = edited(run, layers=1, width=16, batch=8, evaluate_every=0, evaluation_samples=8)
    (folder / "run.toml").write_text(
        run.replace("[collective]", f"[collective]\ngroup_max = {SEATS}")
    )

    with daemons() as started:

        def add(*flags):
            (home := folder / str(len(started))).mkdir(mode=0o700)
            (home / "slow").touch()
            common = ("--data", str(text), "--threads", "1")
            return start(started, home, "tests.processes.slow_launcher", *flags, *common)

        founder = add("--run", str(folder / "run.toml"))
        join = ("--join", founder.ask("invite")["invite"])
        member = add(*join)
        collective(member, trains_in_full_group)
        reserve = [add(*join), add(*join)]
        for node in reserve:
            status = collective(node, lambda status: "a seat" in str(status["waiting_for"]))
            assert (status["role"], status["steps_trained"]) == ("standby", 0)
        assert "spare" in reserve[0].command("status").stdout

        founder.kill()
        until(member, lambda _: any(trains_in_full_group(collective(n, bool)) for n in reserve))

        survivors = [member, *reserve]
        for node in survivors:
            (node.paths.state_dir / "slow").unlink()
        final = [collective(node, lambda status: status["finished"]) for node in survivors]
        assert [status["step"] for status in final] == [STEPS] * len(survivors)
        assert sum(bool(status["steps_trained"]) for status in final) == SEATS
        assert not any(status["problems"] for status in final)
        expected = weights(member)
        assert all(torch.equal(weights(node), expected) for node in reserve)
