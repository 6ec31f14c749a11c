"""State directories that release 54ddfb1 wrote are exported unchanged, and their runs resume."""

import os
import subprocess

import pytest
import torch
from safetensors.torch import load_file

from murmura.node.machine.control.local import MURMURA, LocalNode
from testkit.patience import PATIENCE_S
from tests.processes.releases import VARIANTS, run_file_of
from tests.processes.releases import released as released

pytestmark = [pytest.mark.process, pytest.mark.slow]


def section(status):
    return status["services"].get("collective", {})


def exported(folder, name, command, environ):
    export = [*command, "export", folder / name, "--state-dir", folder / "node"]
    subprocess.run(export, env=environ, check=True, timeout=PATIENCE_S)
    if (folder / name).is_dir():
        (file,) = (folder / name).glob("*.safetensors")
        return load_file(file)
    return load_file(folder / name)


@pytest.mark.parametrize("released", ["54ddfb1"], indirect=True)
@pytest.mark.parametrize("variant", VARIANTS)
def test_a_released_state_is_exported_and_resumed(tmp_path_factory, released, variant):
    folder = tmp_path_factory.mktemp("r")
    flags = ("--run", str(run_file_of(variant, folder, released)), "--threads", "1")
    with LocalNode(folder / "node", *flags, **released) as node:
        node.wait_ready(PATIENCE_S)
        before = node.wait_until(lambda status: section(status).get("rounds"), PATIENCE_S)
        assert node.stop() == 0

    theirs = exported(folder, "theirs", **released)
    ours = exported(folder, "ours", MURMURA, os.environ)
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)

    with LocalNode(folder / "node", "--threads", "1") as node:
        node.wait_ready(PATIENCE_S)
        after = node.wait_until(lambda status: section(status).get("steps_trained"), PATIENCE_S)
        assert after["run"]["run_id"] == before["run"]["run_id"]
        assert "resuming from a checkpoint" in node.log.read_text()
        averaged_at = [section(s)["fragments"][0]["averaged_at_step"] for s in (before, after)]
        assert averaged_at[1] >= averaged_at[0] > 0
        node.wait_until(lambda status: section(status)["rounds"], PATIENCE_S)
        assert node.stop() == 0
