"""`murmura run` without a run goes on with the one that the state folder was last in."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import load
from murmura.node.stored.run.last_flags import restored_flags
from murmura.node.stored.run.last_run import with_last_run
from murmura.node.stored.run_file.reading import options_of, read_run_file
from testkit.fakes.signer import SeededSigner
from testkit.node.nodes import RUN_TOML
from tests.node.run.starts import FAR, run_file, settings, start


def test_a_run_that_this_node_began_goes_on_without_its_file(tmp_path: Path) -> None:
    path = run_file(tmp_path)
    _, before = start(tmp_path, run=path, private=True, bootstrap=[FAR])
    Path(path).unlink()
    effective, after = start(tmp_path)
    assert after.run_id == before.run_id
    assert after.spec == before.spec
    assert after.run_key == before.run_key
    assert after.named == before.named
    assert after.targets(SeededSigner(2).peer_id) == [FAR]
    assert (
        options_of(effective.config).data_folders is None
    )  # its own run may name any text, as before
    assert start(tmp_path)[1].run_id == before.run_id


def test_a_run_that_this_node_joined_goes_on_by_the_same_invite(tmp_path: Path) -> None:
    first = start(tmp_path / "first", run=run_file(tmp_path), private=True)[1]
    invite = first.invite([FAR]).to_text()
    start(tmp_path / "second", join=invite)
    effective, again = start(tmp_path / "second")
    assert (again.run_id, again.run_key) == (first.run_id, first.run_key)
    assert again.addresses == (FAR,)
    assert not again.first
    assert (
        options_of(effective.config).data_folders == ()
    )  # fetched, so it may still not name any text
    assert stat.S_IMODE(effective.paths.last_run.stat().st_mode) == 0o600  # it holds the key


def test_what_is_said_today_goes_before_what_was_said_last(tmp_path: Path) -> None:
    start(tmp_path, run=run_file(tmp_path))
    other = run_file(tmp_path, "seed = 9\n" + RUN_TOML, "other.toml")
    _, now = start(tmp_path, run=other)
    assert now.run_id == read_run_file(Path(other)).run_id
    assert start(tmp_path)[1].run_id == now.run_id


def test_a_run_file_that_is_gone_since_does_not_stop_the_same_command(tmp_path: Path) -> None:
    path = run_file(tmp_path)
    before = start(tmp_path, run=path)[1]
    Path(path).unlink()
    assert start(tmp_path, run=path)[1].run_id == before.run_id
    with pytest.raises(ConfigError, match=r"other\.toml"):
        start(tmp_path, run=str(tmp_path / "other.toml"))


def test_a_state_folder_that_does_not_say_goes_on_with_its_newest_run(tmp_path: Path) -> None:
    """As earlier versions have left it."""
    older = start(tmp_path, run=run_file(tmp_path))[1]
    newer = start(tmp_path, run=run_file(tmp_path, "seed = 9\n" + RUN_TOML, "other.toml"))[1]
    os.utime(older.folder, (1, 1))
    settings(tmp_path).paths.last_run.unlink()
    assert start(tmp_path)[1].run_id == newer.run_id
    newer.remember(FAR)
    again = start(tmp_path)[1]
    assert again.run_id == newer.run_id
    assert not again.first


def test_an_empty_state_folder_still_says_how_to_name_a_run(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"(?s)--join INVITE.*--run FILE"):
        start(tmp_path)


def test_a_damaged_note_or_run_is_said_and_harms_nothing(tmp_path: Path) -> None:
    effective, before = start(tmp_path, run=run_file(tmp_path))
    effective.paths.last_run.write_bytes(b"\xff")
    assert start(tmp_path)[1].run_id == before.run_id
    effective.paths.kept_run(before.run_id).write_bytes(b"\xff")
    with pytest.raises(ConfigError, match="pass the run file: `murmura run --run FILE`"):
        start(tmp_path)


def test_a_joiner_remembers_where_its_text_is(tmp_path, monkeypatch):
    invite = start(tmp_path / "first", run=run_file(tmp_path))[1].invite([FAR]).to_text()
    monkeypatch.chdir(tmp_path)
    start(tmp_path, join=invite, data="copy", data_folders=["allowed"])
    monkeypatch.chdir("/")
    for _ in range(2):
        options = options_of(start(tmp_path)[0].config)
        assert options.data == str(tmp_path / "copy")
        assert options.data_folders == (str(tmp_path / "allowed"),)
    start(tmp_path, data="/moved")
    assert start(tmp_path)[0].config.data == "/moved"
    start(tmp_path, join=invite)  # naming the run again starts from the flags alone
    assert start(tmp_path)[0].config.data == ""


@pytest.mark.parametrize("beside_the_file", [True, False])
def test_a_founder_finds_a_relative_text_from_any_directory(tmp_path, monkeypatch, beside_the_file):
    (tmp_path / "letters.txt").write_text("Dear friend")
    monkeypatch.chdir(tmp_path if beside_the_file else "/")
    start(tmp_path, run=run_file(tmp_path, RUN_TOML.replace("{stdlib}/**/*.py", "letters.txt")))
    monkeypatch.chdir("/")
    for _ in range(2):
        assert options_of(start(tmp_path)[0].config).data == str(tmp_path / "letters.txt")
    start(tmp_path, data="/moved")
    assert start(tmp_path)[0].config.data == "/moved"


def test_a_resumed_node_keeps_its_flags_but_not_the_consent_to_share(tmp_path):
    kept = {"http_listen": "4002", "relay": False, "schedule_hours": ["22:00-07:00"]}
    start(
        tmp_path, run=run_file(tmp_path), share_text=True, new_swarm=True, checkpoints=False, **kept
    )
    for _ in range(2):
        effective = start(tmp_path)[0]
        assert effective.config.http_listen == "4002"
        assert not effective.config.share_text
        assert not effective.config.new_swarm
        assert effective.config.checkpoints
        assert restored_flags(effective) == (
            "--no-relay --schedule-hours 22:00-07:00 --http-listen 4002"
        )


def test_current_settings_replace_the_flags_of_the_last_start(tmp_path):
    path = run_file(tmp_path)
    start(tmp_path, run=path, http_listen="4002", threads=3)
    environ = {"HOME": str(tmp_path), "MURMURA_THREADS": "1"}
    resumed = with_last_run(load({"state_dir": str(tmp_path / "state")}, environ=environ))
    assert (resumed.config.threads, resumed.config.http_listen) == (1, "4002")
    start(tmp_path, http_listen="")
    config = start(tmp_path)[0].config
    assert (config.threads, config.http_listen) == (3, "")
    start(tmp_path, run=path)  # naming the run starts from the given flags alone
    assert start(tmp_path)[0].config.threads is None


@pytest.mark.parametrize("content", [b"\xff", b"[]", b'{"threads": 0}', b'{"share_text": true}'])
def test_damaged_flags_are_ignored(tmp_path, content):
    membership = start(tmp_path, run=run_file(tmp_path))[1]
    (membership.folder / "flags.json").write_bytes(content)
    assert restored_flags(start(tmp_path)[0]) == ""
