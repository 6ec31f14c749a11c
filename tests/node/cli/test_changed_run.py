"""An edited run never starts over silently, and the printed advice works."""

import re
import shlex

import pytest
import torch
from click.testing import CliRunner

from murmura.node.commands.cli.commands import amend, new, owner, run
from murmura.node.daemon.assembly import daemon
from murmura.node.stored.run.last_run import RESTARTED, keep_last_run
from murmura.swarm.runtime.state.checkpoint_tensors import write_checkpoint
from murmura.swarm.runtime.state.part import PartFacts


@pytest.fixture
def started(tmp_path_factory, monkeypatch):
    """The runs that were started. In place of training, each gets a checkpoint at step 10."""
    runs, folder = [], tmp_path_factory.mktemp("c")

    def run_daemon(effective, new_epoch, job):
        with daemon.prepared(effective) as startup:
            member, tensors = startup.membership, {"parameters/w": torch.ones(2)}
            keep_last_run(effective.config, effective.paths, member.run_id)
            place = member.folder / "checkpoints"
            write_checkpoint(
                place, member.run_id, "outer", 10, tensors, PartFacts(), now_unix_s=1.0
            )
            runs.append(member.spec)

    monkeypatch.setattr(daemon, "run_daemon", run_daemon)
    monkeypatch.setattr(run, "_exit_now", lambda: None)
    monkeypatch.setenv("MURMURA_STATE_DIR", str(folder / "state"))
    monkeypatch.setenv("MURMURA_RUNTIME_DIR", str(folder / "run"))
    monkeypatch.chdir(folder)
    write("text.txt", "".join(f"{n} green bottles\n" for n in range(400)))
    return runs


def write(name, text, mode="w"):
    with open(name, mode) as file:
        file.write(text)


def call(module, line):
    result = CliRunner().invoke(module.command, shlex.split(line), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result


def refusal(module, line):
    return CliRunner().invoke(module.command, shlex.split(line)).exception


def follow(error):
    return call(amend, re.search(r"`murmura amend (.*?)`", error.hint)[1]).stdout


def start_and_edit(options=""):
    write("run.toml", text := call(new, f"text.txt {options}").stdout)
    call(run, "run.toml")
    write("run.toml", re.sub(r"(?m)^lr = .*", "lr = 0.001", text))


def test_an_edited_file_is_refused_until_the_run_is_amended_to_match(started):
    start_and_edit()
    error = refusal(run, "run.toml")
    assert re.search(r"optimizer.lr: \S+ -> 0.001", str(error))
    assert "amendment 1: learning rate" in follow(error)
    call(run, "run.toml")
    call(run, "run.toml --start-over")
    assert started[0].run_id == started[1].run_id != started[2].run_id


def test_an_ownerless_run_warns_and_prints_the_table_that_continues_it(started):
    start_and_edit("--no-owner")
    assert "no owner key" in str(refusal(amend, "--lr 0.001"))
    warning = call(run, "run.toml").stderr
    assert "optimizer.lr" in warning
    write("run.toml", warning[warning.index("\n[start]") :], "a")
    call(run, "run.toml")
    assert (started[2].start.run, started[2].first_step) == (str(started[0].run_id), 10)


def test_changed_text_keeps_the_run(started, monkeypatch):
    call(run, "text.txt")
    write("text.txt", "and one more\n", "a")
    with monkeypatch.context() as patch:  # as after a pause
        patch.setenv(RESTARTED, str(started[0].run_id))
        call(run, "text.txt")
    assert "new data" in follow(refusal(run, "text.txt"))
    call(run, "text.txt")
    assert [each.run_id for each in started] == [started[0].run_id] * 3


def test_a_lost_key_is_restored_beside_a_newer_one(started):
    call(run, "text.txt")
    call(owner, "--backup saved.key")
    assert "exists" in str(refusal(owner, "--backup saved.key"))
    run.Path("state/owner.key").unlink()
    newer = call(owner, "").stdout
    assert "only the run's owner" in str(refusal(amend, "--steps +1"))
    call(amend, "--steps +1 --key saved.key")
    call(owner, "--restore saved.key")
    assert f"-> {started[0].training.steps + 3}" in call(amend, "--steps +2").stdout
    assert call(owner, "").stdout == newer


def test_the_advice_does_not_revert_earlier_amendments(started):
    start_and_edit()
    call(amend, "--steps +7")
    assert "`murmura amend --lr 0.001`" in refusal(run, "run.toml").hint


def test_a_text_is_compared_with_the_run_that_a_file_started_on_it(started):
    start_and_edit()
    write("text.txt", "and one more\n", "a")
    for _ in range(2):
        assert "--data" in refusal(run, "text.txt").hint
    follow(refusal(run, "text.txt"))
    call(run, "text.txt")
    assert started[0].run_id == started[1].run_id
