"""Runs by name, and what `murmura runs rm` must never delete."""

import json
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from murmura.node import exit_codes
from murmura.node.commands.cli.entry import run as cli
from murmura.node.commands.cli.named_run import with_named_run
from murmura.node.daemon.assembly.daemon import _confirm_join_by_training, _make_last_run
from murmura.node.daemon.assembly.startup import prepared
from murmura.node.errors import NodeError
from murmura.node.machine.host.config import load
from murmura.node.machine.host.restart_mark import mark_restart
from murmura.node.stored.catalogue import find_run, handle_of
from murmura.node.stored.run.last_run import last_run_of
from murmura.node.stored.run.membership import resolve
from testkit.node.nodes import RUN_TOML
from tests.node.run.starts import FAR, run_file, settings, start


def store(home, name, **flags):
    text = RUN_TOML.replace('"try"', json.dumps(name))
    return start(home, run=run_file(home, text), **flags)[1]


def runs(home, *words):
    return cli(["runs", "--state-dir", str(home / "state"), *words])


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


@pytest.fixture
def home(tmp_path_factory, monkeypatch):
    folder = tmp_path_factory.mktemp("h")
    monkeypatch.setenv("HOME", str(folder))
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.chdir(folder)
    return folder


def test_a_name_is_found_as_people_type_it(home):
    run = store(home, "café").run_id
    paths = settings(home).paths
    for text in ("café", " CAFÉ\n", "cafe\u0301", "café/", run.short, str(run).upper()):
        assert find_run(paths, text).run_id == run
    for text in ("", "/", "..", "*", str(run)[:3]):
        with pytest.raises(NodeError, match="stored runs: café"):
            find_run(paths, text)


def test_a_name_cannot_stand_in_for_another_run_or_enter_a_command(home):
    first = store(home, "letters").run_id
    paths = settings(home).paths
    assert handle_of(paths, first) == "letters"
    for name in (first.short, "Letters", "a; rm b", "--force"):
        other = store(home, name).run_id
        assert handle_of(paths, other) == other.short
    for name in (first.short, "letters"):
        with pytest.raises(NodeError, match="2 runs are called"):
            find_run(paths, name)


@pytest.mark.parametrize(("text", "flags"), [("letters", {}), ("", {"run": "letters"})])
def test_a_name_resumes_a_run_with_its_own_data_key_and_flags(home, text, flags):
    first = store(home, "letters", private=True, data=str(home / "a"), threads=3)
    invite = store(home, "poems", data=str(home / "b")).invite([FAR]).to_text()
    environ = {"HOME": str(home), "MURMURA_JOIN": invite, "MURMURA_DATA": "secrets.csv"}
    given = load({"state_dir": str(home / "state"), **flags}, environ=environ)
    effective, rest = with_named_run(given, text, start_over=False)
    again = resolve(effective.config, effective.paths)
    assert (again.run_id, again.run_key, rest) == (first.run_id, first.run_key, "")
    assert (effective.config.data, effective.config.threads) == (str(home / "a"), 3)


def test_a_path_wins_over_a_name(home):
    store(home, "letters")
    (home / "letters").mkdir()
    given = load({"state_dir": str(home / "state")})
    assert with_named_run(given, "letters", start_over=False) == (given, "letters")


def test_a_join_changes_nothing_until_a_peer_has_sent_the_run(home, tmp_path_factory):
    first = store(home, "letters")
    other = store(tmp_path_factory.mktemp("h"), "poems", private=True)
    effective = settings(home, join=other.invite([FAR]).to_text())
    before = contents(home / "state/runs")
    with prepared(effective) as startup:
        _make_last_run(effective, startup.membership)
    assert (contents(home / "state/runs"), last_run_of(effective.paths)) == (before, first.run_id)
    with prepared(effective) as startup:
        _make_last_run(effective, startup.membership)
        startup.membership.learn(other.spec.canonical_bytes())
    assert last_run_of(effective.paths) == find_run(effective.paths, "poems").run_id


@pytest.mark.parametrize(("steps", "last"), [([None, 7, 7], "letters"), ([None, 7, 8], "poems")])
def test_an_unanswered_join_to_a_stored_run_counts_only_if_it_trains(home, steps, last):
    invite = store(home, "poems").invite([FAR]).to_text()
    store(home, "letters")
    effective = settings(home, join=invite)
    reports = (SimpleNamespace(step=step) for step in steps)

    async def watch(membership):
        node = SimpleNamespace(membership=membership, progress=lambda: next(reports))
        with trio.move_on_after(2.5):
            await _confirm_join_by_training(node)

    with prepared(effective) as startup:
        _make_last_run(effective, startup.membership)
        trio.run(watch, startup.membership, clock=MockClock(autojump_threshold=0))
    assert last_run_of(effective.paths) == find_run(effective.paths, last).run_id


@pytest.mark.parametrize("words", ["poems", "letters", "poems poems", "poems --force"])
def test_export_refuses_if_its_path_is_the_name_of_another_run(home, capsys, monkeypatch, words):
    store(home, "poems")
    store(home, "letters")
    monkeypatch.setattr("murmura.node.commands.cli.commands.export.export_result", lambda *_: {})
    code = cli(["export", "--state-dir", str(home / "state"), *words.split()])
    assert code == (exit_codes.USAGE if words == "poems" else exit_codes.OK)
    assert ("model of letters" in capsys.readouterr().err) == (words == "poems")


def test_a_running_or_restarting_run_is_never_deleted(home):
    stopped = store(home, "letters").folder
    running = store(home, "poems").folder
    (running / "shards").mkdir()
    with prepared(settings(home)):
        for verb in ("rm", "prune"):
            assert runs(home, verb, "letters", "poems", "--yes") == exit_codes.TRY_AGAIN
        assert stopped.exists()
        assert runs(home, "prune", "--yes") == runs(home, "rm", "letters", "--yes") == 0
        mark_restart(running)
    assert runs(home, "rm", "poems", "--yes") == exit_codes.TRY_AGAIN
    assert (stopped.exists(), (running / "shards").exists()) == (False, True)


def test_nothing_is_deleted_without_consent(home, monkeypatch, capsys):
    store(home, "letters", private=True)
    before = contents(home)
    monkeypatch.setattr("click.termui.visible_prompt_func", lambda prompt: "")
    assert runs(home, "rm", "letters", "--json") == exit_codes.FAILED
    assert "its key" in capsys.readouterr().err
    assert runs(home, "rm", "letters", "--yes", "--dry-run") == 0
    assert runs(home, "rm", "letters", "typo", "--yes") == exit_codes.FAILED
    assert contents(home) == before


def test_the_users_files_stay_and_a_shared_model_goes_with_its_last_run(home):
    own = home / "own"
    shared = home / "state/models/hash"
    folders = [store(home, name).folder for name in "abc"]
    for model in (own, shared):
        model.mkdir(parents=True)
        (model / "weights").write_text("1")
    for folder, target in zip(folders, (own, *["../../models/hash"] * 2), strict=True):
        (folder / "model").symlink_to(target)
        (folder / "shards").symlink_to(own)
    assert runs(home, "prune", "b", "--yes") == runs(home, "rm", "a", "c", "--yes") == 0
    assert (shared / "weights").exists()
    assert str(last_run_of(settings(home).paths)) == folders[1].name
    assert runs(home, "rm", "b", "--yes") == 0
    assert ((own / "weights").exists(), shared.exists()) == (True, False)


def test_a_run_stays_while_another_reads_in_its_directory(home, capsys):
    store(home, "poems", data=str(store(home, "letters").folder / "text"))
    assert runs(home, "rm", "letters", "--yes") == exit_codes.FAILED
    assert "poems" in capsys.readouterr().err


def test_a_damaged_run_is_listed_and_can_be_removed(home, capsys):
    store(home, "letters")
    damaged = store(home, "poems")
    (damaged.folder / "run.msgpack").write_bytes(b"?")
    assert runs(home, "--json") == 0
    rows = json.loads(capsys.readouterr().out)["runs"]
    assert [row["state"] for row in rows] == ["incomplete", "stopped"]
    assert runs(home, "rm", damaged.run_id.short, "--yes") == 0
    assert not damaged.folder.exists()
