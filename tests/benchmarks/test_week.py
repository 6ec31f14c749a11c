"""The week covers every mode and command, and a few of its seeds pass."""

import json
import os
import re
import subprocess
import sys

import click
import pytest

from benchmarks.week.events.table import EVENTS
from benchmarks.week.exemptions import Exemption
from benchmarks.week.group import SETUPS
from benchmarks.week.plans import plan_of, store, stored_seeds
from murmura.node.commands.cli.entry import murmura
from murmura.node.modes import MODES
from testkit.node.processes import REPOSITORY
from testkit.world.kinds import KINDS

DEFAULT_PLANS = [plan_of(seed) for seed in range(1000, 1100)]
LEAVES_RUNS_UNCHANGED = {
    *("bans", "bench", "chat", "connect", "demo", "doctor", "eval", "export", "generate", "help"),
    *("id", "invite", "new", "owner", "peers", "plan", "relay", "serve", "status", "top"),
    *("checkpoints export", "checkpoints list", "checkpoints verify", "team list", "version"),
    *("config check", "config data", "config show"),
    *("service install", "service logs", "service uninstall"),
}
MODIFIERS = {
    "config",
    "context",
    "force",
    "json",
    "key",
    "partial-data",
    "run",
    "runtime-dir",
    "stages",
    "state-dir",
}
"""The options of `amend` that are no amendments themselves."""


def commands():
    context = click.Context(murmura)
    for name in murmura.list_commands(context):
        command = murmura.get_command(context, name)
        if isinstance(command, click.Group):
            yield from (f"{name} {each}" for each in command.commands)
        elif name == "amend":
            flags = (option.opts[0] for option in command.params)
            yield from (f"amend {flag}" for flag in flags if flag[2:] not in MODIFIERS)
        else:
            yield name


def drawn(plans):
    pairs = [pair for plan in plans for pair in (*plan.in_training, *plan.after_the_end)]
    return {name for pair in pairs for name in (pair.first, pair.second)}


def week(*arguments):
    command = [sys.executable, "-m", "benchmarks.week", *map(str, arguments)]
    environ = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    return subprocess.run(command, cwd=REPOSITORY, env=environ, capture_output=True, text=True)


def test_every_command_that_changes_a_run_has_an_event():
    played = {command for name in drawn(DEFAULT_PLANS) for command in EVENTS[name].commands}
    played |= {verb for plan in DEFAULT_PLANS for verb in plan.verbs}
    assert set(commands()) - played == LEAVES_RUNS_UNCHANGED


def test_the_default_seeds_draw_every_event_and_kind():
    assert drawn(DEFAULT_PLANS) == set(EVENTS)
    assert {plan.kind for plan in DEFAULT_PLANS} == set(KINDS)
    assert any(plan.in_next_version for plan in DEFAULT_PLANS)


@pytest.mark.parametrize("mode", sorted(MODES))
def test_every_mode_meets_every_setup_and_ordinary_event(mode):
    plans = [plan for plan in DEFAULT_PLANS if KINDS[plan.kind].mode == mode]
    ordinary = "stop kill sleep partition pause leave return full_disk service_crash extend"
    assert {plan.setup for plan in plans} == set(SETUPS)
    faults = "faulty_host wrong_clock clock_jump broken_link damaged_files"
    assert drawn(plans) >= {*ordinary.split(), *faults.split()}
    assert {plan.is_unattended for plan in plans if plan.has_failover} == {True, False}
    assert any(plan.has_late_owner for plan in plans)


def test_a_stored_week_outlasts_a_change_of_the_generator(tmp_path, monkeypatch):
    assert drawn(map(plan_of, stored_seeds())) <= set(EVENTS)
    monkeypatch.setattr("benchmarks.week.plans.STORED", tmp_path)
    kept, other = plan_of(1), plan_of(2)
    store(1)
    monkeypatch.setattr("benchmarks.week.plans.EVENTS", {"kill": EVENTS["kill"]})
    assert plan_of(1) == kept
    assert plan_of(2) != other


def test_every_listed_exemption_is_used_by_a_check():
    checks = "".join(path.read_text() for path in REPOSITORY.glob("benchmarks/week/**/*.py"))
    assert set(re.findall(r"Exemption\.(\w+)", checks)) == set(Exemption.__members__)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.guard
def test_a_seed_of_each_mode_breaks_no_invariant():
    done = week("--json", "--jobs", 1, "--first", 1000, "--seeds", len(MODES), "--no-reference")
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["seeds_per_mode"] == 1


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("mode", sorted(MODES))
def test_the_stored_weeks_pass_and_have_the_right_results(mode):
    done = week("--json", "--jobs", 1, "--stored", "--mode", mode)
    assert done.returncode == 0, done.stdout + done.stderr
    events = json.loads(done.stdout)["events"]
    assert "results_bounded" in events
    assert ("results_exact" in events) == (mode == "pipeline")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1005, 1010))
def test_a_further_seed_passes_and_gives_the_same_week_in_every_process(seed):
    def log():
        done = week("--replay", seed)
        assert done.returncode == 0, done.stdout
        of_the_real_machine = r"(\w+_mb|microbatch_tokens|control\.sock after_s)=[\d.]+"
        return re.sub(of_the_real_machine, "", done.stderr).splitlines()

    first = log()
    assert len(first) > 100
    assert first == log()
