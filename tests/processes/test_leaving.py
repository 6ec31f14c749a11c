"""A node that leaves writes what it holds, part by part, and its exit code says whether all of it is there."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from murmura.node import exit_codes
from murmura.swarm.inputs.data.legacy.text import read_text
from testkit.node.processes import daemons
from testkit.processes.forked import ForkedDaemon

pytestmark = [pytest.mark.process, pytest.mark.guard]

EXPERTS = 64
RUN = """\
name = "many experts"
mode = "moe"
[data]
pattern = "{text}"
sha256 = "{sha256}"
[model]
layers = 1
width = 16
heads = 2
context = 8
[moe]
grid = [8, 8]
hidden = 16
k = 1
nodes_to_start = 1
[training]
batch = 1
steps = 1_000_000
"""
"""A batch of 8 bytes reaches few experts: when the node leaves, many are as they began."""


def test_one_part_that_cannot_be_written_costs_no_expert_and_is_told(tmp_path: Path) -> None:
    text, run = tmp_path / "text.txt", tmp_path / "run.toml"
    text.write_text("all work and no play makes jack a dull boy\n" * 200)
    sha256 = read_text(str(text), bytes_max=1 << 20).sha256
    run.write_text(RUN.format(text=text, sha256=sha256))
    with daemons() as started:
        node = ForkedDaemon(tmp_path / "node", "--run", str(run), "--checkpoint-every-s", "600")
        started.append(node)
        node.wait_ready()
        status = node.wait_until(lambda status: status["services"].get("moe", {}).get("step"))
        assert status["services"]["moe"]["experts_hosted"] == EXPERTS
        folder = node.paths.state_dir / "runs" / status["run"]["run_id"] / "checkpoints"
        (folder / "trunk").write_text("in the way")
        assert node.end(signal.SIGINT) == exit_codes.LOST
        # An expert may also have a periodic checkpoint from before.
        assert len({file.parent for file in folder.glob("expert+*/*.json")}) == EXPERTS
        assert "left, but trunk could not be written: " in node.tail()
        assert "ERROR" in node.log.read_text()
        assert "Traceback" not in node.log.read_text()
