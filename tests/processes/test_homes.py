"""Volunteers behind routers: they train together directly where that can be had, and else by way of the members that are public."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.patience import PATIENCE_S
from testkit.processes.forked import ForkedDaemon
from testkit.processes.home_nodes import start, train_on
from testkit.processes.homes import PUBLIC, ROUTERS, Homes, missing, open_homes
from testkit.processes.swarm import ProcessSwarm, process_swarm

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(bool(missing()), reason=f"homes behind routers: {missing()}"),
]
TWO_HOMES = list(ROUTERS)[:2]


def circuits_of(node: ForkedDaemon) -> int:
    return int(node.ask("status")["network"]["relay"]["circuits"])


def relaying(swarm: ProcessSwarm) -> list[ForkedDaemon]:
    return [node for node in swarm.living() if circuits_of(node)]


def speaks_directly(node: ForkedDaemon, other: ForkedDaemon) -> bool:
    peer = other.ask("status")["node"]["peer_id"]
    return any(
        found["peer_id"] == peer and not found["relayed"] for found in node.ask("peers")["peers"]
    )


def test_homes_train_on_when_the_member_that_relays_for_them_is_killed(tmp_path: Path) -> None:
    """Four nodes, two stages: whichever three are left, the two homes must speak with each other."""
    with open_homes() as homes, process_swarm(tmp_path) as swarm:
        start(swarm, homes, *PUBLIC, *TWO_HOMES)
        left = swarm.nodes["left"]
        relays: list[ForkedDaemon] = []

        def train_through_one() -> bool:
            """They try the direct way now and then, and nobody relays meanwhile."""
            relays[:] = relaying(swarm)
            return bool(relays) and swarm.step(left) > 2

        swarm.wait(train_through_one, patience_s=PATIENCE_S)
        relays[0].kill()
        swarm.wait(lambda: relaying(swarm), patience_s=PATIENCE_S)
        train_on(swarm, left)
        assert swarm.check_history() > 0


@pytest.mark.parametrize(("cut_off", "relay"), [("public", "left"), ("left", "public")])
def test_a_third_host_relays_around_a_broken_link(tmp_path: Path, cut_off: str, relay: str) -> None:
    """Each of three stages has one host, and "public" leads."""
    with open_homes("cone") as homes, process_swarm(tmp_path, stages=3, replicas=1) as swarm:
        start(swarm, homes, *PUBLIC, "left")
        train_on(swarm, swarm.nodes["other"])
        homes.break_link("other", (PUBLIC | ROUTERS)[cut_off])
        swarm.wait(lambda: relaying(swarm) == [swarm.nodes[relay]], patience_s=PATIENCE_S)
        train_on(swarm, swarm.nodes["other"])
        assert swarm.check_history() > 0


def test_homes_whose_routers_keep_ports_speak_directly(tmp_path: Path) -> None:
    with open_homes("cone", "cone") as homes, process_swarm(tmp_path, replicas=1) as swarm:
        start(swarm, homes, "public", *TWO_HOMES)
        left, right = (swarm.nodes[name] for name in TWO_HOMES)
        swarm.wait(lambda: speaks_directly(left, right), patience_s=PATIENCE_S)
        swarm.wait(lambda: speaks_directly(right, left), patience_s=PATIENCE_S)
        train_on(swarm, swarm.nodes["left"])
        assert swarm.check_history() > 0


@pytest.mark.parametrize("change", [Homes.give_other_address, Homes.plug_in_elsewhere])
def test_a_home_trains_on_at_another_address(
    tmp_path: Path, change: Callable[[Homes, str], None]
) -> None:
    with open_homes("cone") as homes, process_swarm(tmp_path, replicas=1) as swarm:
        start(swarm, homes, "public", "left")
        left = swarm.nodes["left"]
        train_on(swarm, left)
        change(homes, "left")
        train_on(swarm, left)
        assert swarm.check_history() > 0
