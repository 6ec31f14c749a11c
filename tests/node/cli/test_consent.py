"""Data enters a run only if the user has meant that run."""

import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from murmura.node.commands.cli import consent
from murmura.node.commands.cli.commands import new, run
from murmura.node.daemon.assembly import daemon
from murmura.node.daemon.monitoring.disclosure import what_leaves
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.run.choice import Choice
from murmura.node.stored.run.last_run import RESTARTED, keep_last_run
from murmura.node.stored.run.own_files import with_own_files
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.ids import RunID
from murmura.protocols.network.invite import Invite
from testkit.fakes.signer import SeededSigner
from testkit.node.nodes import RUN_TOML

ADDRESS = f"/ip4/127.0.0.1/tcp/1/p2p/{SeededSigner(1).peer_id}"
CLUB = Invite(run=RunID(bytes(32)), addresses=(ADDRESS,), run_key=bytes(32))
INVITE = CLUB.to_text()
SETTINGS = Path("murmura/config.toml")


@pytest.fixture(autouse=True)
def started(tmp_path_factory, monkeypatch):
    """The choice of run and the data's file name, for each node that was started."""
    starts, folder = [], tmp_path_factory.mktemp("c")

    def run_daemon(effective, new_epoch, job):
        with daemon.prepared(effective) as startup:
            member = startup.membership
            keep_last_run(effective.config, effective.paths, member.run_id)
            if member.spec:
                with_own_files(member.spec, effective.config, member.folder)
            choice = Choice.of(effective, member.run_id, member.spec)
            starts.append((choice, Path(startup.data_place).name))

    monkeypatch.setattr(daemon, "run_daemon", run_daemon)
    monkeypatch.setattr(run, "_exit_now", lambda: None)
    monkeypatch.setattr(consent, "_is_in_login_session", lambda: False)
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(folder))
    monkeypatch.setenv("MURMURA_STATE_DIR", str(folder / "state"))
    monkeypatch.setenv("MURMURA_RUNTIME_DIR", str(folder / "run"))
    monkeypatch.chdir(folder)
    for name in ("diary", "club"):
        Path(f"{name}.txt").write_text("".join(f"{n} in the {name}\n" for n in range(400)))
    SETTINGS.parent.mkdir()
    configure(join=INVITE)
    return starts


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setattr(consent, "can_ask", lambda: True)


def configure(**settings):
    SETTINGS.write_text("".join(f'{key} = "{value}"\n' for key, value in settings.items()))


def start(line="", typed=None, **environ):
    words = shlex.split(line)
    return CliRunner(env=environ).invoke(run.command, words, input=typed, catch_exceptions=False)


def refusal(line, **environ):
    with pytest.raises(ConfigError) as caught:
        start(line, **environ)
    text = str(caught.value)
    assert INVITE not in text
    return text


def new_run(*options):
    Path("run.toml").write_text(CliRunner().invoke(new.command, ["club.txt", *options]).stdout)
    return read_run_file(Path("run.toml"))


@pytest.mark.parametrize("options", ["--private", "--private --yes", "--start-over", ""])
def test_a_stored_invite_does_not_capture_a_new_run_and_the_advice_works(started, options):
    configure(join=INVITE, data="club.txt")
    text = refusal(f"diary.txt {options}")
    assert str(SETTINGS) in text
    start(re.search(r"`murmura run (.*)`", text)[1])
    ((choice, data),) = started
    assert (choice.spec.name, data) == ("diary", "diary.txt")


def test_private_is_refused_wherever_it_would_not_protect_the_data():
    assert "config.toml" in refusal(f"diary.txt --private --config {SETTINGS}")
    configure()
    assert "MURMURA_JOIN" in refusal("diary.txt --private", MURMURA_JOIN=INVITE)
    public = replace(CLUB, run_key=b"").to_text()
    assert "is public" in refusal(f"diary.txt --private --join {public}")
    start(f"club.txt --join {INVITE}")
    assert "last run" in refusal("--data diary.txt --private")


def test_a_run_file_is_not_taken_for_data_of_the_stored_invite():
    new_run()
    assert "invite to another run" in refusal("run.toml --yes")


@pytest.mark.parametrize(
    ("settings", "line", "reason"),
    [
        ({"join": INVITE}, "diary.txt", "config.toml has its invite"),
        ({"join": INVITE, "data": "diary.txt"}, "", "config.toml has its invite"),
        ({"data": "diary.txt"}, f"--join {INVITE}", "the command has its invite"),
        ({}, "--data diary.txt", "last run"),
    ],
)
def test_a_terminal_asks_once_before_new_data_enters(started, terminal, settings, line, reason):
    assert start(f"club.txt --join {INVITE}").exit_code == 0
    configure(**settings)
    assert reason in start(line, typed="\n").stderr
    assert len(started) == 1
    start(line, typed="y\n")
    assert not start(line).stderr
    assert [data for _, data in started] == ["club.txt", "diary.txt", "diary.txt"]
    assert reason in started[-1][0].reason


@pytest.mark.parametrize(
    ("line", "environ"),
    [
        ("", {"MURMURA_DATA": "club.txt"}),
        ("--data club.txt --yes", {}),
        ("club.txt --yes", {}),
        (f"club.txt --config {SETTINGS}", {}),
        ("club.txt", {"MURMURA_JOIN": INVITE, "MURMURA_PRIVATE": "true"}),
        ("club.txt", {"NOTIFY_SOCKET": "unused"}),
    ],
)
def test_a_service_joins_with_its_data(started, line, environ):
    start(line, **environ)
    assert [(choice.run_id, data) for choice, data in started] == [(CLUB.run, "club.txt")]


@pytest.fixture
def added_diary():
    """A directory that has entered a run, and has since gained a file."""
    new_run("--own-data")
    configure()
    Path("mine").mkdir()
    Path("mine/first.txt").touch()
    start("mine --run run.toml")
    Path("diary.txt").rename("mine/diary.txt")
    Path("mine/.DS_Store").touch()


def test_a_terminal_asks_once_about_files_added_to_a_known_path(started, added_diary, terminal):
    assert re.search(r"1 new file in \S+mine \(diary.txt\)", start(typed="\n").stderr)
    assert len(started) == 1
    assert "diary.txt" in start(typed="y\n").stderr
    assert not start().stderr
    assert len(started) == 3


def test_a_question_that_cannot_be_asked_stops_the_command(started, added_diary):
    assert re.search(r"1 new file in \S+mine \(diary.txt\).*--yes", refusal(""), re.DOTALL)
    assert "--yes" in refusal("--data club.txt")
    assert len(started) == 1


@pytest.mark.parametrize(
    ("line", "can_ask"),
    [(f"--config {SETTINGS}", False), ("--yes", True), ("mine --run run.toml", True)],
)
def test_added_files_do_not_stop_a_service_or_an_explicit_command(
    started, added_diary, monkeypatch, line, can_ask
):
    monkeypatch.setattr(consent, "can_ask", lambda: can_ask)
    start(line)
    assert len(started) == 2


def test_nohup_is_not_a_service(monkeypatch):
    monkeypatch.setattr(consent, "_is_in_login_session", lambda: True)
    assert "--yes" in refusal("diary.txt", MURMURA_JOIN=INVITE)


def test_data_of_one_run_does_not_follow_a_new_invite(started):
    new_run("--own-data")
    configure(data="diary.txt")
    start("run.toml --yes")
    assert "diary.txt (from the settings file" in refusal(f"--join {INVITE}")
    configure()
    start(f"--join {INVITE}")
    assert [data for _, data in started] == ["diary.txt", ""]


def test_a_pause_keeps_the_data_although_the_settings_have_changed(started, terminal):
    start("club.txt", typed="y\n")
    configure(join=INVITE, data="diary.txt")
    start("club.txt", **{RESTARTED: str(CLUB.run)})
    assert [data for _, data in started] == ["club.txt", "club.txt"]


def test_the_operator_learns_whether_the_text_itself_leaves():
    shared, own = new_run(), new_run("--own-data")

    def said(spec, *, private=False, **settings):
        return what_leaves(spec, NodeConfig(**settings), "club.txt", private=private)

    assert "full text of club.txt" in said(shared, private=True)
    assert "full text of club.txt" in said(shared, share_text=True)
    for text in (said(shared), said(own, private=True, share_text=True)):
        assert "full text" not in text
        assert "updates, which can reveal the content of club.txt" in text
    Path("pipeline.toml").write_text(RUN_TOML)
    assert "training batches" in said(read_run_file(Path("pipeline.toml")))
    assert "club.txt" not in said(own, train=False)
