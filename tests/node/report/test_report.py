"""`murmura bench --report` on the CPU. `tests/devices/cases_report.py` has the simulated GPU."""

from __future__ import annotations

import json
import os
import socket
import sys
import tempfile

import pytest
import torch

from murmura.node import exit_codes
from murmura.node.commands.cli.commands import bench
from murmura.node.commands.cli.entry import run as cli
from murmura.node.commands.report import random_run
from murmura.node.commands.report.random_run import fitting_run
from murmura.node.errors import ConfigError
from murmura.node.stored.forecast.memory import Memory
from murmura.swarm.training.learner.task import TextTask
from testkit.node.processes import murmura
from testkit.node.report.sizes import TINY

pytest.importorskip("transformers", reason="the extra `huggingface` is not installed")

COMMAND = ["bench", "--report", "--device", "cpu", "--threads", str(torch.get_num_threads())]
GB = 1 << 30


@pytest.fixture
def tiny(monkeypatch, tmp_path):
    """Make the report take a moment, and fail it if it connects anywhere."""
    monkeypatch.setattr(random_run, "SIZES", (TINY,))
    monkeypatch.setattr(bench, "_REPORT_SECONDS", 0.01)
    monkeypatch.setattr(bench, "be_nice", lambda nice: None)
    monkeypatch.setattr(bench, "cap_library_threads", lambda threads: None)
    monkeypatch.setattr(socket.socket, "connect", lambda *_: pytest.fail("it used the network"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("MURMURA_STATE_DIR", str(tmp_path / "state"))


def test_the_report_has_every_figure_and_leaves_nothing_behind(tiny, tmp_path, capsys):
    assert cli([*COMMAND, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["versions"]["torch"] == torch.__version__
    assert (found["device"], found["gpu_memory"]) == ("cpu", None)
    assert found["parameters"] == 2 * 64 * 16 + 16 * 16 * 16 + 3 * 16
    assert min(found["tokens_per_second"], found["transformers_tokens_per_second"]) > 0
    assert max(found["agreement"].values()) < (1e-4 if found["precision"] == "float32" else 0.05)
    assert min(found["host_memory"].values()) > 50 << 20
    assert list(found["round_seconds"]) == ["outer_gradient", "codec", "outer_step"]
    assert not list(tmp_path.glob("murmura-*")) + list(tmp_path.glob("state"))


def test_the_table_names_neither_the_machine_nor_a_path(tiny, capsys, monkeypatch):
    real = os.uname()
    private = os.uname_result((real[0], "private-host", "6.1-private", "private", real[4]))
    monkeypatch.setattr(os, "uname", lambda: private)
    monkeypatch.setattr(socket, "gethostname", lambda: "private-host")
    monkeypatch.setattr("platform._uname_cache", None)
    monkeypatch.setenv("LOGNAME", "private-user")
    assert cli(COMMAND) == 0
    lines = capsys.readouterr().out.splitlines()
    assert {(line.count("|"), len(line)) for line in lines} == {(3, len(lines[0]))}
    assert not [line for line in lines if "private" in line or " /" in line]
    for name in ("tokens/s, transformers", "gradient error", "peak host memory", "round: codec"):
        assert any(name in line for line in lines)


def test_a_wrong_loss_shows_in_the_agreement(tiny, capsys, monkeypatch):
    loss = TextTask.loss
    monkeypatch.setattr(TextTask, "loss", lambda *arguments: 1.5 * loss(*arguments))
    assert cli([*COMMAND, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)["agreement"]
    assert found == pytest.approx({"loss_error": 0.5, "gradient_error": 0.5}, rel=0.1)


@pytest.mark.parametrize("package", ["transformers", "huggingface_hub"])
def test_a_missing_extra_is_named(tiny, capsys, monkeypatch, package):
    for name in [name for name in sys.modules if name.partition(".")[0] == package]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, package, None)
    assert cli(COMMAND) == exit_codes.CONFIG
    assert "pip install 'murmura[huggingface]'" in capsys.readouterr().err


@pytest.mark.parametrize("flags", ["run.toml", "--data text", "--seconds 0", "--seconds nan"])
def test_bad_flags_are_refused(tiny, flags):
    assert cli([*COMMAND, *flags.split()]) == exit_codes.USAGE


@pytest.mark.parametrize(
    ("host", "gpu", "width"),
    [(64, 0, 256), (64, 2, 256), (64, 8, 512), (64, 24, 1024), (6, 24, 512)],
)
def test_the_model_is_sized_to_the_device(tmp_path, host, gpu, width):
    assert fitting_run(tmp_path, Memory(host * GB, gpu * GB)).model.width == width


def test_too_little_memory_is_explained(tmp_path):
    with pytest.raises(ConfigError, match="too little memory is free"):
        fitting_run(tmp_path, Memory(GB // 2))


@pytest.mark.process
@pytest.mark.slow
def test_the_real_model_stays_within_its_forecast(tmp_path):
    done = murmura(*COMMAND, "--seconds", "1", "--json", home=tmp_path)
    assert done.returncode == 0, done.stderr
    memory = json.loads(done.stdout)["host_memory"]
    assert memory["peak_bytes"] < 1.25 * memory["forecast_bytes"]
