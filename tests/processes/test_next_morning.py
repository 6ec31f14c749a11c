"""Everybody has stopped, and the next day some start again, with the commands of the day before or with none."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from murmura.node import exit_codes
from murmura.node.commands.demo.scenarios.gossip.plan import run_text
from murmura.node.machine.control.local import stop_all
from testkit.node.processes import Daemon, daemons
from testkit.processes.forked import ForkedDaemon

pytestmark = pytest.mark.process


@pytest.fixture
def started() -> Iterator[list[Daemon]]:
    with daemons() as collected:
        yield collected


class Town:
    """A few people's machines, and what they type."""

    def __init__(self, folder: Path, started: list[Daemon]) -> None:
        self._folder = folder
        self._started = started
        self.run_file = folder / "run.toml"
        self.run_file.write_text(
            run_text(1_000_000).replace("neighbours_to_start = 6", "neighbours_to_start = 1")
        )

    def start(self, name: str, *flags: str) -> Daemon:
        daemon = ForkedDaemon(self._folder / name, *flags, "--threads", "1")
        self._started.append(daemon)
        daemon.wait_ready()
        return daemon


def together(status: dict[str, Any]) -> Any:
    """This node has a neighbour whose models it averages."""
    gossip = status["services"].get("gossip", {})
    return status["healthy"] and status["network"]["peers"] and gossip.get("neighbours_live")


@pytest.mark.parametrize("first_back", ["host", pytest.param("guest", marks=pytest.mark.soak)])
def test_the_same_commands_find_each_other_the_next_morning(
    tmp_path: Path, started: list[Daemon], first_back: str
) -> None:
    town = Town(tmp_path, started)
    host = town.start("host", "--run", str(town.run_file))
    invite = host.ask("invite")["invite"]
    guest = town.start("guest", "--join", invite)
    for daemon in (host, guest):
        daemon.wait_until(together)
    assert set(stop_all([host, guest]).values()) == {exit_codes.OK}

    commands = {"host": ("--run", str(town.run_file)), "guest": ("--join", invite)}
    for name in sorted(commands, key=lambda name: name != first_back):
        town.start(name, *commands[name])
    host, guest = started[-2:] if first_back == "host" else started[:-3:-1]
    for daemon in (host, guest):
        daemon.wait_until(together)
    assert "`murmura invite" in host.log.read_text().partition("the run is private")[2]
    assert host.log.read_text().count("the run is private") == 2, "others are invited every day"
    late = town.start("late", "--join", invite)  # as it was passed on yesterday
    late.wait_until(together)
    stop_all([host, guest, late])

    host, guest = (town.start(name) for name in commands)  # `murmura run`, and nothing else
    for daemon in (host, guest):
        daemon.wait_until(together)
    stop_all([host, guest])
