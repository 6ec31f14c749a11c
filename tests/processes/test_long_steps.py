"""A real daemon whose step takes far longer than its liveness limit and its drain timeout."""

from __future__ import annotations

import pytest

from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.runtime.state.checkpoint import FOLDER, scan
from testkit.node.processes import daemons
from tests.devices.runs import TABLES, start, until, write_run

pytestmark = pytest.mark.process

STALL_S = 4


def is_stalled(status):
    return any("no progress" in reason for reason in status["unhealthy_reasons"])


@pytest.mark.parametrize("mode", TABLES)
def test_a_long_step_is_alive_shown_and_interrupted(tmp_path, mode):
    run_file, home = write_run(tmp_path, mode, steps=10_000, layers=64), tmp_path / "node"
    flags = "--run", str(run_file), "--stall-timeout-s", str(STALL_S), "--drain-s", "4"
    with daemons() as started:
        node = start(started, home, "tests.processes.slow_launcher", *flags)
        until(node, lambda status: (status["services"].get(mode, {}).get("step") or 0) > 2)
        (home / "slow").touch()
        status = until(node, lambda status: status["resources"]["task_seconds"] > STALL_S + 1)
        assert not is_stalled(status)
        assert "forward pass, layer " in node.command("status").stdout
        (home / "hung").touch()
        until(node, is_stalled)
        (home / "hung").unlink()
        step = until(node, lambda status: not is_stalled(status))["services"][mode]["step"]
        (home / "slow-disk").write_bytes(bytes(6))
        assert node.stop() == 0, node.tail()
        assert not (home / "slow-disk").read_bytes()
        (folder,) = home.glob(f"runs/*/{FOLDER}")
        saved, _ = scan(folder, read_run_file(run_file).run_id)
        assert step == max(
            c.manifest.version for c in saved if not c.manifest.part.startswith("expert")
        )
