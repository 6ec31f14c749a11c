"""Commands reach a run's result through its mode, and know nothing else about it."""

import json
from contextlib import nullcontext
from dataclasses import replace

import pytest
import torch
from click.testing import CliRunner

from murmura.node.commands.cli.entry import murmura
from murmura.node.commands.results.source import is_from_run
from murmura.node.errors import NodeError, NotRunningError
from murmura.node.machine.host.config import load
from murmura.node.modes import MODES
from murmura.protocols.run import run_from_plain
from murmura.swarm.inputs.inference.source import Source
from murmura.swarm.results.export.result import ResultError
from tests.node.serving.scripted import Scripted

RUN = run_from_plain(
    {"name": "ours", "mode": "gossip", "data": {"pattern": "p", "sha256": "0" * 64}}
)


class OwnResult:
    def __init__(self, context):
        self.name = context.run.name

    def export(self, path, options):
        if "best" in options:
            raise ResultError("all are equally good", "take any")
        return {"run": self.name, "options": options}

    def open_model(self, expert):
        return nullcontext(Source(Scripted().model, self.name, f"ask {expert}"))


@pytest.fixture
def cli(tmp_path, monkeypatch):
    """Run a command for a stopped node whose last run is `RUN`."""
    kept = load({"state_dir": str(tmp_path)}).paths.kept_run(RUN.run_id)
    kept.parent.mkdir(parents=True)
    kept.write_bytes(RUN.canonical_bytes())
    monkeypatch.setattr("murmura.node.stored.runs.addressed_run", lambda paths: RUN.run_id)
    monkeypatch.setenv("MURMURA_THREADS", str(torch.get_num_threads()))
    own = ["--state-dir", str(tmp_path), "--runtime-dir", str(tmp_path)]
    return lambda line: CliRunner().invoke(murmura, line.split() + own, catch_exceptions=False)


def test_a_mode_supplies_its_own_result(cli, monkeypatch):
    monkeypatch.setitem(MODES, "gossip", replace(MODES["gossip"], result=f"{__name__}:OwnResult"))
    printed = json.loads(cli("export out --merge-to 2 --json").stdout)
    assert printed == {"schema_version": 1, "run": "ours", "options": {"merge-to": 2}}
    assert "ours: ask ann" in cli("chat --expert ann").stderr
    with pytest.raises(NodeError, match=r"equally good\s+take any"):
        cli("eval --best")


@pytest.mark.parametrize("option", ["--expert ann", "--merge-to 2", "--checkpoint"])
def test_a_stopped_node_refuses_the_options_of_other_modes(cli, option):
    with pytest.raises(NodeError, match=f"{option.split()[0]} is not supported in gossip runs"):
        cli(f"export out {option}")


def test_an_option_that_needs_peers_needs_a_running_node(cli):
    with pytest.raises(NotRunningError):
        cli("export out --consensus")


def test_a_single_model_has_no_experts(cli):
    with pytest.raises(NodeError, match="no experts to choose from"):
        cli("chat --expert ann")


def test_the_chat_template_of_exported_experts_is_untrusted(tmp_path):
    paths = load({"state_dir": str(tmp_path / "state")}).paths
    assert not is_from_run(tmp_path, paths)
    (tmp_path / "experts.json").write_text("{}")
    assert is_from_run(tmp_path, paths)
