"""What `murmura bench` measures of a machine, for a run of every mode."""

from __future__ import annotations

import importlib
import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from murmura.node.modes import MODES, info_of
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.measuring import Measured, rate
from testkit.node.processes import murmura
from testkit.node.runs import write_right_run
from testkit.swarm.data.corpus.runs import write_routed_run

SMALL_TRANSFORMER = """
[model]
layers = 2
width = 16
heads = 2
context = 16
[training]
batch = 4
"""
RUNS = {
    "gossip": 'name = "g"\nmode = "gossip"\n[data]\nkind = "digits"\n[model]\nkind = "mlp"\nlayers = 2\nwidth = 8\n'
    '[optimizer]\nkind = "sgd"\n[training]\nbatch = 16\n',
    "collective": 'name = "c"\nmode = "collective"\n[data]\nkind = "digits"\n[model]\nkind = "mlp"\nlayers = 2\nwidth = 8\n'
    "[training]\nbatch = 16\n",
    "moe": f'name = "m"\nmode = "moe"\n[data]\npattern = "x"\nsha256 = "{"0" * 64}"\n{SMALL_TRANSFORMER}'
    "[moe]\ngrid = [2, 2]\nk = 2\nhidden = 16\n",
}


def run_of(mode: str, folder: Path) -> RunSpec:
    if mode == "pipeline":
        return read_run_file(write_right_run(folder))
    if mode == "routed":
        return read_run_file(write_routed_run(folder))
    path = folder / "run.toml"
    path.write_text(RUNS[mode])
    return read_run_file(path)


@pytest.mark.parametrize("mode", sorted(MODES))
def test_every_mode_measures_what_a_node_would_compute(mode: str, tmp_path: Path) -> None:
    module, _, name = info_of(mode).measure.partition(":")
    measure = getattr(importlib.import_module(module), name)
    found: list[Measured] = list(measure(run_of(mode, tmp_path), "", 0.05))
    assert [item.name for item in found] == {
        "pipeline": ["stage 0", "stage 1", "stage 2"],
        "gossip": ["whole model"],
        "collective": ["whole model"],
        "routed": ["whole model"],
        "moe": ["one expert"],
    }[mode]
    assert all(item.value > 0 for item in found)


def test_a_rate_is_calls_a_second_and_at_least_one_is_made() -> None:
    calls = []
    assert rate(lambda: calls.append(1), 0.0) > 0
    assert len(calls) == 2  # one of them warms up; where there is time, two do


@pytest.mark.parametrize(("call_s", "calls"), [(12.0, 1), (6.0, 2), (1.0, 12)])
def test_slow_calls_that_need_no_warmup_are_not_repeated(monkeypatch, call_s, calls) -> None:
    made = []
    clock = SimpleNamespace(perf_counter=lambda: len(made) * call_s)
    monkeypatch.setattr("murmura.swarm.runtime.measuring.time", clock)
    assert rate(lambda: made.append(1), 10.0, is_warm=True) == pytest.approx(1 / call_s)
    assert len(made) == calls


@pytest.mark.process
def test_bench_prints_figures_for_this_run(tmp_path: Path) -> None:
    run = str(write_right_run(tmp_path))
    arguments = ("--seconds", "1", "--threads", "1", "--json", "--state-dir", str(tmp_path / "n"))
    done = murmura("bench", run, *arguments, home=tmp_path)
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert (report["run"], report["mode"], report["threads"]) == ("small", "pipeline", 1)
    assert {item["unit"] for item in report["measured"]} == {"MB/s", "samples/s"}
    assert all(item["value"] > 0 for item in report["measured"])
