"""Locks against sleep, with stand-ins for the system's programs."""

import shutil
from dataclasses import replace

import pytest
import trio

from murmura.node.daemon.participation import participation
from murmura.node.machine.lifecycle import awake
from murmura.swarm.mode import Progress
from testkit.node.nodes import open_world
from testkit.patience import PATIENCE_S

STAND_IN = """#!/bin/sh
[ -s "$0.state" ] || { echo refused >"$0.state"; exit 1; }
for last; do :; done
echo held >"$0.state"; "$last"; echo free >"$0.state"
"""


@pytest.mark.parametrize(
    ("system", "program"),
    [("Linux", "systemd-inhibit"), ("Linux", "gnome-session-inhibit"), ("Darwin", "caffeinate")],
)
def test_a_lock_is_held_while_needed_even_after_a_refusal(tmp_path, monkeypatch, system, program):
    (tmp_path / program).write_text(STAND_IN)
    (tmp_path / program).chmod(0o700)
    (tmp_path / "cat").symlink_to(shutil.which("cat"))
    (state := tmp_path / f"{program}.state").touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr("platform.system", lambda: system)
    for name, value in {
        "_SYSTEMD": tmp_path,
        "_LOOK_S": 0.01,
        "_RETRY_S": 0.01,
        "_EXIT_S": PATIENCE_S,
    }.items():
        monkeypatch.setattr(awake, name, value)

    async def main():
        with trio.fail_after(PATIENCE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(awake.keep_awake, lambda: wanted == "held")
                for wanted in ("held", "free", "held"):
                    while wanted not in state.read_text():  # noqa: ASYNC110 - polls
                        await trio.sleep(0.01)
                nursery.cancel_scope.cancel()

    trio.run(main)
    assert "free" in state.read_text()


def test_only_a_working_node_on_mains_power_stays_awake(tmp_path, monkeypatch):
    async def main():
        async with open_world(tmp_path) as world:
            node = await world.node(run=world.run_file())

            def stays(*, battery=False, **progress):
                monkeypatch.setattr(participation, "on_battery", lambda: battery)
                monkeypatch.setattr(type(node), "progress", lambda _: Progress(**progress))
                return node.must_stay_awake()

            assert not stays()
            node.machine.pausing.training_begun = True
            assert stays()
            assert not any((stays(finished=True), stays(battery=True), stays(problems=("x",))))
            node.machine.config = replace(node.machine.config, keep_awake=False)
            assert not stays()

    trio.run(main)
