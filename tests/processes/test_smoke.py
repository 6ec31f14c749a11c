"""Two nodes from start to export. CI runs this natively on macOS, on ARM and with newer Pythons."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file

from murmura.node.machine.control.local import MURMURA
from testkit.node.processes import REPOSITORY, Daemon, daemons, environment
from testkit.patience import PATIENCE_S
from testkit.swarm.data.samples import docx
from tests.devices.runs import until

SIMULATED = ("env", f"PYTHONPATH={REPOSITORY}:{REPOSITORY}/tests/without_linux", *MURMURA)
RUN = """\
name = "smoke"
mode = "collective"
{data}
[model]
layers = 1
width = 16
heads = 1
context = 16
[training]
batch = 4
steps = 24
evaluation_samples = 8
[collective]
local_steps = 2
peers_to_start = 2
"""


@pytest.mark.process
@pytest.mark.parametrize(
    "command",
    [
        pytest.param(MURMURA, id="native"),
        pytest.param(
            SIMULATED,
            id="simulated-macos",
            marks=pytest.mark.skipif(sys.platform != "linux", reason="the simulation needs Linux"),
        ),
    ],
)
def test_two_nodes_train_one_model_and_resume_it(tmp_path, command):
    """The second node downloads a Word document, which the first parses in a child process."""

    def murmura(*arguments):
        done = subprocess.run(
            [*command, *map(str, arguments)],
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            env=environment(tmp_path),
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(name, *flags):
        started.append(Daemon(tmp_path / name, "--nice", "1", *flags, command=command))
        started[-1].wait_ready()
        return started[-1]

    def model_of(node):
        until(node, lambda status: status["services"].get("collective", {}).get("finished"))
        status = json.loads(murmura("status", "--json", "--state-dir", node.paths.state_dir))
        assert status["node"]["peer_id"] == node.ask("status")["node"]["peer_id"]
        murmura(
            "export", path := tmp_path / "model.safetensors", "--state-dir", node.paths.state_dir
        )
        model = load_file(path)
        path.unlink()
        return model

    lines = (f"<w:p><w:r><w:t>{n} and one make {n + 1}.</w:t></w:r></w:p>" for n in range(2000))
    (text := tmp_path / "sums.docx").write_bytes(docx("".join(lines)))
    (run := tmp_path / "run.toml").write_text(RUN.format(data=murmura("config", "data", text)))
    murmura("doctor", "--listen", "/ip4/127.0.0.1/tcp/0", "--state-dir", tmp_path / "a")
    with daemons() as started:
        first = start("a", "--run", str(run), "--private")
        second = start("b", "--join", first.ask("invite")["invite"])
        model = model_of(second)
        assert all(tensor.isfinite().all() for tensor in model.values())
        torch.testing.assert_close(model_of(first), model, rtol=0, atol=0)
        assert second.stop() == 0
        assert "writes the model" in second.log.read_text().partition("stopped: ")[2]
        assert len(first.family()) >= 3
        first.kill()
        assert first.left_behind() == set()
        torch.testing.assert_close(model_of(start("b")), model, rtol=0, atol=0)
        assert not [node.tail() for node in started if "Traceback" in node.log.read_text()]
