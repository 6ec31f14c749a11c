"""A machine learns the right time while its node runs. The clock that is wrong here is one process's own, not the machine's."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from murmura.node.machine.control.local import LocalNode
from testkit.node.processes import environment, write_run_file
from testkit.processes.board import Board

pytestmark = pytest.mark.process


def listed(status: dict[str, Any]) -> bool:
    """This node finds both in the directory, and its clock is right."""
    joining = status["services"]["joining"]
    return joining["members_known"] == 2 and not complains_of_its_clock(status)


def complains_of_its_clock(status: dict[str, Any]) -> bool:
    return any("clock" in reason for reason in status["unhealthy_reasons"])


def test_a_node_whose_clock_is_put_right_is_found_at_once_and_stays(tmp_path: Path) -> None:
    board = Board(tmp_path)
    with LocalNode(
        tmp_path / "host", "--run", str(write_run_file(tmp_path)), environ=environment(tmp_path)
    ) as host:
        host.wait_ready()
        invite = host.ask("invite")["invite"]
        board.set_clock(ahead_s=900.0)
        with LocalNode(tmp_path / "board", "--join", invite, environ=board.environ) as guest:
            guest.wait_ready()
            guest.wait_until(complains_of_its_clock)
            for ahead_s in (0.0, -900.0, 0.0):
                board.set_clock(ahead_s=ahead_s)
                guest.wait_until(complains_of_its_clock if ahead_s else listed)
            host.wait_until(listed)
            assert "service failed" not in guest.log.read_text()
