"""The units under a running systemd, installed with the commands of deploy/README.md.

Starting a node takes minutes here, so the tests share one machine and, where they can, its node.
"""

import json
import re
import sys

import pytest

from murmura.node import exit_codes
from murmura.node.machine.control.local import MURMURA
from testkit.journeys.pages import blocks
from testkit.node.processes import environment
from testkit.swarm.data.corpus.runs import edited
from testkit.swarm.data.samples import pdf
from testkit.swarm.huggingface.folders import LETTER, make_folder
from tests.deploy.live.machine import REPOSITORY_URL, boot, make_root, pack, run_before_boot
from tests.deploy.live.runs import run_file
from tests.deploy.live.tools import run, until

SYSTEM, COMMANDS, USER, RELAY = (
    block.replace("<this repository>", REPOSITORY_URL)
    for block in blocks("deploy/README.md", "sh", "systemd")
)
INSTALL, CONFIGURE = SYSTEM.split("\n", 1)
EXPORTS = COMMANDS.splitlines()[0]
POLL_S = 10
"""Each question takes CPU time from the emulated node."""
SETTINGS = "/etc/murmura/config.toml"
DROP_INS = "/etc/systemd/system/murmura.service.d"
TRAINING = 'run = "/srv/run.toml"\nlisten = ["/ip4/127.0.0.1/tcp/4001"]\nhttp_listen = "4002"\n'


class Service:
    """The system service, as root sees it."""

    def __init__(self, machine):
        self.machine = machine

    def show(self, name):
        return self.machine.run(f"systemctl show murmura --value -p {name}").strip()

    def log(self, invocation=None):
        match = f"_SYSTEMD_INVOCATION_ID={invocation or self.show('InvocationID')}"
        return self.machine.run(f"journalctl --sync; journalctl -o cat {match}")

    def murmura(self, words):
        return self.machine.run(f"{EXPORTS}; murmura {words}")

    def restart(self, settings):
        self.machine.write(SETTINGS, settings)
        self.machine.run("systemctl daemon-reload; systemctl restart murmura")

    def status(self):
        """Ask over HTTP, which costs the emulator much less than starting `murmura status`."""
        request = r"GET /api/status HTTP/1.0\r\nHost: localhost\r\n\r\n"
        reply = self.machine.run(
            f"exec 3<>/dev/tcp/127.0.0.1/4002; printf '{request}' >&3; cat <&3"
        )
        return json.loads(reply.partition("\n\n")[2])

    def trains(self, *, beyond=0):
        """Wait until it has trained past this step, and return the status of its training."""

        def progress():
            section = self.status()["services"].get("collective", {})
            assert not section.get("last_error"), section["last_error"]
            return section.get("samples_trained") and section["step"] > beyond and section

        return until(progress, every_s=POLL_S)

    def is_restarted(self, pid):
        return self.show("MainPID") not in ("0", pid) and self.show("SubState") == "running"


def _write_hugging_face_run(root):
    """Write a model for the guest's Hub, documents that need parsers, and their run."""
    model, documents = make_folder(root / "srv/hub"), root / "srv/documents"
    documents.mkdir()
    for number in range(8):
        (documents / f"{number}.html").write_text(f"<p>{number} {LETTER * 4}</p>")
    (documents / "letter.pdf").write_bytes(pdf(LETTER.strip()))
    new = (*MURMURA, "new", documents, "--model", model, "--no-owner", "--context", 16)
    text = edited(run(*new, env=environment(root.parent)), batch=4)
    text = re.sub(r"(?m)^(steps|passes|tokens) = .*", "steps = 1000000", text)
    (root / "srv/tuning.toml").write_text(text.replace(str(root), ""))


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    root = make_root(tmp_path_factory.mktemp("systemd") / "root")
    run_before_boot(root, INSTALL)
    (root / "srv/run.toml").write_text(run_file("collective", "local_steps = 5"))
    _write_hugging_face_run(root)
    with boot(pack(root)) as machine:
        machine.run(f"install -D -m 644 -t {DROP_INS} /srv/guest/emulator.conf")
        machine.attempt(CONFIGURE)
        yield machine


@pytest.fixture
def service(machine):
    yield Service(machine)
    sys.stdout.write(machine.run("journalctl -n 80 -o short-monotonic -u murmura"))


@pytest.fixture
def training(service):
    if (
        service.show("ActiveState") != "active"
        or service.machine.run(f"cat {SETTINGS}") != TRAINING
    ):
        service.restart(TRAINING)
    return service


def _saved_step(log):
    return int(re.search(r"stopped: checkpoint saved at step (\d+)", log)[1])


def test_the_installation_has_no_development_tools(machine):
    installed = machine.run("ls /opt/murmura/.venv/lib/python3.11/site-packages").split()
    assert {"murmura", "transformers", "pypdf"} <= set(installed)
    assert not {"pytest", "mypy", "ruff", "sphinx", "playwright"} & set(installed)


def test_invalid_settings_end_the_service_without_a_restart(service):
    """The page's invite is a placeholder."""
    assert service.show("UnitFileState") == "enabled"
    assert service.show("ExecMainStatus") == str(exit_codes.CONFIG)
    # A unit that is waiting for its restart is in `auto-restart`.
    assert (service.show("SubState"), service.show("NRestarts")) == ("failed", "0")
    assert "invite" in service.log()


def test_the_node_is_ready_and_trains_in_its_sandbox(training):
    assert "ready:" in training.log()
    training.trains()
    process = training.machine.run(f"cat /proc/{training.show('MainPID')}/status")
    assert re.search(r"Uid:\t[1-9]", process)
    assert re.search(r"(?s)CapEff:\t0{16}.*NoNewPrivs:\t1.*Seccomp:\t2", process)
    until(lambda: "step" in training.show("StatusText"), every_s=POLL_S)
    fed = training.show("WatchdogTimestampMonotonic")
    until(lambda: training.show("WatchdogTimestampMonotonic") != fed, every_s=POLL_S)
    assert training.show("NRestarts") == "0"


def test_root_may_use_the_documented_commands_and_other_users_may_not(training):
    training.trains()
    assert "tiny" in training.machine.run(f"cd /root\n{COMMANDS}test -s model.safetensors")
    nobody = "setpriv --reuid nobody --regid nogroup --clear-groups murmura"
    for home, named in (("/root", "/root/.config"), ("/tmp", "/run/murmura")):
        code, _, errors = training.machine.attempt(f"{EXPORTS}; HOME={home} {nobody} status")
        assert (code, named in errors) == (exit_codes.NO_PERMISSION, True), errors
    # The service's settings file, which only root can read, does not stop their own commands.
    training.machine.run(f"{EXPORTS}; HOME=/tmp {nobody} config show")


def test_a_shutdown_drains_and_the_node_resumes_after_the_boot(training):
    step, invocation = training.trains()["step"], training.show("InvocationID")
    peer_id = training.status()["node"]["peer_id"]
    training.machine.reboot()
    saved = _saved_step(training.log(invocation))
    assert saved >= step
    assert "Deactivated successfully" in training.machine.run("journalctl -b -1 -n 3 -u murmura")
    until(lambda: training.show("SubState") == "running", every_s=POLL_S)
    training.trains(beyond=saved)
    assert f"resuming from a checkpoint: batches={saved}\n" in training.log()
    assert training.status()["node"]["peer_id"] == peer_id


def test_a_stop_drains_and_root_sees_the_checkpoint(training):
    step, invocation = training.trains()["step"], training.show("InvocationID")
    training.machine.run("systemctl stop murmura")
    assert (training.show("Result"), training.show("ExecMainStatus")) == ("success", "0")
    saved = _saved_step(training.log(invocation))
    assert saved >= step
    assert re.search(rf"\b{saved}\b", training.murmura("checkpoints list"))


@pytest.fixture(scope="module")
def compiling(machine):
    """A copy of the unit runs the compiler alone; a node would first train for 15 minutes."""
    unit = "/etc/systemd/system/compile.service"
    machine.run(
        f"sed s/Directory=murmura/Directory=compile/ /etc/systemd/system/murmura.service > {unit}"
    )
    machine.run(f"install -D -m 644 -t {unit}.d /srv/guest/compile.conf")
    machine.run("systemctl daemon-reload; systemctl start --no-block compile")


@pytest.mark.usefixtures("compiling")  # on the second CPU meanwhile
def test_the_sandbox_allows_the_hub_cache_parsers_tokenizers_and_two_devices(service):
    service.machine.run("systemctl stop murmura; systemd-run python3 /srv/guest/hub.py")
    hub = "[Service]\nEnvironment=HF_ENDPOINT=http://127.0.0.1:8080\n"
    service.machine.write(f"{DROP_INS}/hub.conf", hub)
    settings = 'model = "tiny/llama"\ndata = "/srv/documents"\ndevice = "cpu,cpu"\nthreads = 2\n'
    service.restart(TRAINING.replace("run.toml", "tuning.toml") + settings)
    until(lambda: service.trains()["devices"] == 2, every_s=POLL_S)
    assert service.trains(beyond=service.trains()["step"] + 1)["devices"] == 2
    assert service.machine.run("find /var/lib/murmura/ -name models--tiny--llama")
    service.machine.run("systemctl stop murmura")


def test_the_sandbox_allows_compiling(machine, compiling):
    until(
        lambda: machine.attempt("systemctl is-active compile")[1] != "activating\n", every_s=POLL_S
    )
    log = machine.run("journalctl --sync; journalctl -o cat -u compile")
    assert "compiled: [1.0, 3.0, 5.0]" in log, log


@pytest.fixture
def helper(service):
    """The service with helper.conf. It loads no model, so it restarts quickly."""
    if service.machine.attempt(f"test -e {DROP_INS}/helper.conf")[0]:
        service.machine.run(
            f"cp /opt/murmura/deploy/systemd/helper.conf {DROP_INS}; cp /srv/run.toml /etc/murmura"
        )
        service.restart("")
    return service


def test_a_user_service_joins_through_the_helper(helper):
    machine = helper.machine
    invite = helper.murmura("invite").strip()
    machine.run("useradd -m ann; loginctl enable-linger ann; systemctl start user@$(id -u ann)")

    def as_ann(script):
        machine.write("/tmp/script", script)
        return machine.run(
            "runuser -u ann -- env XDG_RUNTIME_DIR=/run/user/$(id -u ann) bash -e /tmp/script"
        )

    # The first line installs what /opt/murmura already has.
    _, configure = USER.replace("murmura1...", invite).split("\n", 1)
    drop_ins = "~/.config/systemd/user/murmura.service.d"
    as_ann(
        f"ln -s /opt/murmura ~/murmura; install -D -t {drop_ins} -m 644 /srv/guest/emulator.conf\n"
        f"printf '[Service]\\nEnvironment=MURMURA_HOST=false MURMURA_TRAIN=false' > {drop_ins}/role.conf\n"
        + configure
    )
    line = "systemctl --user show murmura -p StatusText"
    until(lambda: re.search(r"[1-9] peer", as_ann(line)), every_s=POLL_S)
    status = "~/murmura/.venv/bin/murmura status --json || true"
    until(lambda: json.loads(as_ann(status))["run"]["name"] == "tiny")
    stopped = as_ann("systemctl --user stop murmura; systemctl --user show murmura -p Result")
    assert stopped == "Result=success\n"


def test_a_killed_node_is_restarted_and_leaves_no_process(helper):
    pid = helper.show("MainPID")
    family = helper.machine.run(
        f"cat /sys/fs/cgroup{helper.show('ControlGroup')}/cgroup.procs"
    ).split()
    assert len(family) >= 3
    helper.machine.run(f"kill -9 {pid}")
    until(lambda: helper.is_restarted(pid), every_s=POLL_S)
    assert not set(family) & set(helper.machine.run("ls /proc").split())


def test_the_watchdog_restarts_a_frozen_node(helper):
    pid = helper.show("MainPID")
    helper.machine.run(f"kill -STOP {pid}")
    until(lambda: helper.is_restarted(pid), every_s=POLL_S)
    assert "Failed with result 'watchdog'" in helper.machine.run("journalctl -n 40 -u murmura")


def test_an_installed_service_uses_the_relay_unit(machine):
    machine.attempt("systemctl stop murmura")  # it has the relay's port
    machine.run(
        "install -D -m 644 -t /etc/systemd/system/murmura-relay.service.d /srv/guest/emulator.conf"
    )
    token = machine.run(RELAY).strip()
    machine.run(
        "useradd -m member; loginctl enable-linger member; systemctl start user@$(id -u member)"
    )

    def as_member(script):
        machine.write("/tmp/script", f"cd; PATH=/opt/murmura/.venv/bin:$PATH\n{script}")
        return machine.run(
            "runuser -u member -- env XDG_RUNTIME_DIR=/run/user/$(id -u member) bash -e /tmp/script"
        )

    as_member(
        "install -D -m 644 -t .config/systemd/user/murmura.service.d /srv/guest/emulator.conf"
    )
    install = "murmura service install --no-host --no-train --notices off"
    as_member(f"cp /srv/run.toml .; {install} --run run.toml --relay-token {token}")
    invite = as_member("murmura invite").strip()
    said = as_member(f"echo {invite} | {install} --join - --upload-mbit-s 5")
    assert "starts with the machine" in said
    assert as_member("systemctl --user is-enabled murmura") == "enabled\n"
    until(
        lambda: "peers: 1" in machine.run("systemctl show murmura-relay -p StatusText"),
        every_s=POLL_S,
    )
    status = json.loads(as_member("murmura status --json || true"))
    assert (status["limits"]["upload_mbit_s"], status["services"]["relay"]["others"]) == (5, 0)
    assert "ready:" in as_member("murmura service logs")
    visible = said + machine.run("ps axeww; journalctl") + as_member("systemctl --user cat murmura")
    assert invite not in visible
    assert token not in visible
    as_member("murmura service uninstall; test -d .local/state/murmura/runs")
    assert not as_member("find .config -name murmura.service -o -name service.toml")
    assert str(status["node"]["pid"]) not in machine.run("ls /proc").split()
    stopped = machine.run("systemctl stop murmura-relay; systemctl show murmura-relay -p Result")
    assert stopped == "Result=success\n"
