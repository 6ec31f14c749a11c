"""`murmura service`, with stand-ins for the managers."""

import io
import plistlib

import pytest

from murmura.node import exit_codes
from murmura.node.commands.cli.entry import run
from murmura.node.commands.user_service.definitions import launchd_agent, systemd_unit
from murmura.node.commands.user_service.installing import settings_file
from murmura.node.commands.user_service.managers import service_manager
from murmura.node.daemon.assembly.startup import prepared
from murmura.node.errors import ConfigError
from murmura.node.machine.host.changing import record_start
from murmura.node.machine.host.config import load
from murmura.node.machine.host.files import exclusive
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.network.invite import Invite
from testkit.node.processes import REPOSITORY, write_run_file

ADDRESS = f"/ip4/127.0.0.1/tcp/1/p2p/{PeerID.from_ed25519(bytes(32))}"
INVITE = Invite(run=RunID(bytes(32)), addresses=(ADDRESS,), run_key=b"k" * 32).to_text()
INSTALL = ["service", "install"]
STAND_IN = '#!/bin/sh\necho "$*" >>"$HOME/calls"\ncase "$*" in print*murmura*) exit 1 ;; esac\n'


@pytest.fixture(params=["Linux", "Darwin"])
def home(request, tmp_path_factory, monkeypatch):
    home = tmp_path_factory.mktemp("h")
    for name in ("systemctl", "loginctl", "launchctl"):
        (home / name).write_text(STAND_IN)
        (home / name).chmod(0o700)
    for name in ("HOME", "PATH", "XDG_CONFIG_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(home))
    monkeypatch.setattr("platform.system", lambda: request.param)
    monkeypatch.chdir(home)
    return home


def test_the_invite_is_only_in_the_services_private_settings(home, monkeypatch, capsys):
    data = 'my "100%" \\ \U0001f600\n.csv'
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{INVITE}\r\n"))
    assert run([*INSTALL, "--join", "-", "--follow", "--data", data, "--upload-mbit-s", "5"]) == 0
    config = load(config_file=settings_file()).config
    assert (config.join, config.data, config.upload_mbit_s) == (INVITE, str(home / data), 5)
    assert settings_file().stat().st_mode & 0o777 == 0o600
    assert config.follow
    assert not load().config.join
    file = service_manager().file
    assert INVITE not in file.read_text() + (home / "calls").read_text() + str(capsys.readouterr())
    assert [run(["service", "uninstall"]) for _ in range(2)] == [0, 0]
    assert not file.exists()
    assert not settings_file().exists()


@pytest.mark.parametrize(
    "flags",
    [[], ["--join", INVITE[:-1]], ["--join", INVITE, "--new-swarm"], ["--run", "missing.toml"]],
)
def test_bad_settings_leave_the_service_alone(home, flags):
    assert run([*INSTALL, "--join", INVITE]) == 0
    before = settings_file().read_text(), (home / "calls").read_text()
    assert run([*INSTALL, *flags]) == exit_codes.CONFIG
    assert (settings_file().read_text(), (home / "calls").read_text()) == before


def test_a_running_node_or_a_handwritten_file_prevents_the_installation(home):
    paths, file = load().paths, service_manager().file
    paths.prepare()
    with exclusive(paths.lock):
        assert run([*INSTALL, "--join", INVITE]) == exit_codes.TRY_AGAIN
    file.parent.mkdir(parents=True)
    file.write_text("mine")
    assert run([*INSTALL, "--join", INVITE]) == run(["service", "uninstall"]) == exit_codes.CONFIG
    assert file.read_text() == "mine"


def test_paths_stay_text_in_the_unit():
    assert rb'ExecStart=:"/a b" "%%h$X\"\\"' in systemd_unit(["/a b", '%h$X"\\'], {})
    with pytest.raises(ConfigError):
        systemd_unit(["/a\nUser=root"], {})


def test_the_definitions_match_those_in_deploy():
    def directives(text):
        own = ("#", "ExecStart", "Environment", "Documentation")
        return [line for line in text.splitlines() if line and not line.startswith(own)]

    unit = (REPOSITORY / "deploy/systemd/user/murmura.service").read_text()
    assert directives(systemd_unit(["/a"], {}).decode()) == directives(unit)
    theirs = plistlib.loads((REPOSITORY / "deploy/launchd/org.murmura.node.plist").read_bytes())
    ours = plistlib.loads(launchd_agent(["/a"], {}))
    script = theirs.pop("ProgramArguments")[2]
    assert (
        script.replace('"$HOME/murmura/.venv/bin/murmura" run', '"$@"')
        in ours["ProgramArguments"][2]
    )
    assert theirs.items() <= ours.items()


def test_a_stored_run_can_be_named(home, capsys):
    with prepared(load({"run": str(write_run_file(home))})):
        pass
    assert run([*INSTALL, "--run", "try"]) == 0
    assert "for the run try" in capsys.readouterr().out
    assert load(config_file=settings_file()).config.run == "try"


def test_logs_say_that_no_service_is_installed(home, capsys):
    run(["service", "logs"])
    assert "No service is installed" in capsys.readouterr().err


def test_installing_keeps_changed_settings_unless_it_names_them(home):
    record_start(load({"state_dir": str(home), "threads": 2}))
    for key in ("threads", "upload_mbit_s"):
        assert run(["config", "set", key, "none", "--state-dir", str(home)]) == 0
    assert run([*INSTALL, "--join", INVITE, "--threads", "2", "--state-dir", str(home)]) == 0
    config = load(config_file=settings_file()).config
    assert (config.threads, config.upload_mbit_s) == (2, None)
