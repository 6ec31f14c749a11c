"""A run's length in tokens, passes or hours, and what `murmura plan` forecasts for it."""

import json
import math
import re
import tomllib

import pytest

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.commands.cli.entry import run as cli
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.drafting import draft_run
from murmura.node.commands.create.length import Length
from murmura.node.stored.forecast import measuring
from murmura.node.stored.forecast.hardware import SampleRate
from murmura.protocols.run import run_from_plain
from murmura.protocols.schema import SchemaError
from murmura.swarm.runtime.measuring import Measured, overhead_share
from testkit.node.create.findings import findings
from testkit.swarm.data.corpus.runs import new


@pytest.fixture
def text(tmp_path):
    path = tmp_path / "text.txt"
    path.write_text(" ".join(map(str, range(4000))))
    return str(path)


def test_tokens_and_passes_become_steps(text, capsys):
    assert cli(["new", text, "--tokens", "2.5M"]) == 0
    run = run_from_plain(tomllib.loads(capsys.readouterr().out))
    assert run.training.steps * run.training.batch * run.model.context == pytest.approx(
        2.5e6, rel=0.01
    )
    run = new(text, passes=2.5)
    assert run.training.steps == math.ceil(2.5 * run.data.training_sequences / run.training.batch)


def test_hours_become_tokens():
    assert Length(hours=0.5).in_tokens(per_pass=7, per_second=10, usual_passes=3) == 18_000


@pytest.mark.parametrize(
    "flags", ["--tokens 1M --passes 2", "--hours 1 --passes 2", "--tokens nan", "--hours 0"]
)
def test_conflicting_or_impossible_flags_are_refused(text, flags):
    assert cli(["new", text, *flags.split()]) == 2


@pytest.mark.parametrize("key", ["steps", "passes"])
def test_a_file_states_its_length_once(text, key):
    plain = tomllib.loads(run_file_for(text, tokens=100_000))
    plain["training"][key] = 3
    with pytest.raises(SchemaError, match="give the length once"):
        run_from_plain(plain)


@pytest.mark.parametrize("small", [(2, 0.1), (2, 4.0), (2, 100.0), (8, 7.0)])
def test_noisy_measurements_give_a_usable_cost(small):
    rate = SampleRate(8.0, overhead_share=overhead_share(small, (8, 8.0)))
    machine = rate.speed(draft_run(Choices(name="t", batch=8), findings()).run(), 1e6)
    assert machine.sample_s > 0 <= machine.overhead_s
    assert machine.overhead_s + 8 * machine.sample_s == pytest.approx(1.0)


@pytest.mark.parametrize(
    ("tokens", "nodes", "advice"),
    [(10**4, 6, "too short to share"), (10**9, 4, "may still help"), (10**8, 200, "stop helping")],
)
def test_the_forecast_says_how_many_machines_help(
    text, tmp_path, monkeypatch, capsys, tokens, nodes, advice
):
    def measure(run, config, seconds):
        batch = run.training.batch
        yield Measured("whole model", 500 * batch / (1 + batch), "samples/s", 1 / (1 + batch))

    monkeypatch.setattr(measuring, "measure_mode", measure)
    monkeypatch.setattr(measuring, "cap_library_threads", lambda threads: None)
    (tmp_path / "run.toml").write_text(run_file_for(text, tokens=tokens))
    command = ["plan", str(tmp_path / "run.toml"), "--nodes", str(nodes)]
    assert cli(command) == 0
    printed = capsys.readouterr().out
    assert advice in printed
    assert "every machine takes all steps" not in printed  # gossip divides the work too
    assert "collective mode, every machine" not in printed
    assert cli([*command, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    one, two, *_, last = found["scaling"]
    assert (one["speedup"], two["nodes"], last["nodes"]) == (1, 2, nodes)
    assert found["plans"][0]["seconds"] == last["seconds"]


def test_the_plan_is_for_the_expected_members_and_names_a_full_group(text, tmp_path, capsys):
    file = run_file_for(text, tokens=10**11)
    path = tmp_path / "run.toml"
    path.write_text(re.sub(r"(?m)^\[collective\].*", r"\g<0>\nexpected_peers = 200", file))
    assert cli(["plan", str(path), "--tokens-per-second", "20k"]) == 0
    printed = capsys.readouterr().out
    assert "200 such machines" in printed
    assert "More than 64 machines stop helping: the group is full" in printed


def test_a_plan_for_one_machine_compares_it_with_no_group(text, tmp_path, capsys):
    path = tmp_path / "run.toml"
    path.write_text(run_file_for(text, tokens=10**9))
    assert cli(["plan", str(path), "--tokens-per-second", "20k", "--nodes", "1"]) == 0
    printed = capsys.readouterr().out
    assert "One such machine, with" in printed
    assert "Recommended" not in printed
    assert "would be faster" not in printed
