"""A node that neither hosts nor trains founds a run; the first that hosts begins it."""

from __future__ import annotations

from pathlib import Path

import pytest

from testkit.processes.swarm import ProcessSwarm, process_swarm
from tests.processes.runs import ALONE

pytestmark = pytest.mark.process

HELPS = ("--no-host", "--no-train")


def helper_of(swarm: ProcessSwarm, mode: str = "pipeline") -> dict[str, object]:
    """Return what the helper says of the run; nothing before it knows it."""
    status = swarm.nodes["helper"].ask("status")
    return {"waiting_for": "", "step": None, **status["services"].get(mode, {})}


def test_a_helper_founds_a_run_and_the_first_host_begins_it(tmp_path: Path) -> None:
    with process_swarm(tmp_path) as swarm:
        helper = swarm.start("helper", *HELPS)
        swarm.wait(lambda: "a hosting node" in str(helper_of(swarm)["waiting_for"]))
        shown = helper.command("status")
        assert (shown.returncode, "a hosting node" in shown.stdout) == (0, True), shown.stdout
        helper.kill()  # before the run has begun, it is still its founder
        helper = swarm.launch("helper", "--run", str(swarm.run_file), *HELPS)
        helper.wait_ready()
        for name in ("first", "second", "third", "fourth"):
            swarm.start(name)
        hosts = swarm.living(helper)
        swarm.wait_members(len(hosts), seen_by=hosts[0])
        swarm.wait_steps(3, seen_by=hosts[0])
        swarm.wait(lambda: helper_of(swarm)["step"] and helper_of(swarm)["waiting_for"] is None)
        assert "state      helping" in helper.command("status").stdout
        assert swarm.check_history() > 0


def test_a_helper_founds_runs_without_stages_too(tmp_path: Path) -> None:
    with process_swarm(tmp_path) as swarm:
        swarm.run_file = tmp_path / "gossip.toml"
        swarm.run_file.write_text(ALONE.format(mode="gossip", settings=""))
        swarm.start("helper", *HELPS)
        swarm.start("first")
        swarm.wait(lambda: helper_of(swarm, "gossip")["step"])
