"""Secrets leave the process list, also that of a restarted node."""

import subprocess
import sys

import psutil
import pytest

from murmura.node.machine.host.command_line import concealed, erase_secrets, revealed
from murmura.protocols.ids import RunID
from murmura.protocols.network.invite import Invite
from testkit.node.processes import Daemon, daemons, write_run_file
from testkit.protocols.relays import TOKEN

INVITE = Invite(run=RunID(bytes(32)), run_key=b"k" * 32).to_text()
COMMANDS = [
    (["join", INVITE, "--yes"], INVITE),
    (["join", f"murmura join '{INVITE}'"], INVITE),
    (["top", f"--join={INVITE}"], INVITE),
    (["run", "data", "--relay-token", TOKEN.to_text()], TOKEN.to_text()),
    (["serve", "--api-key", "hunter2", "model"], "hunter2"),
    (["serve", "--api-key=hunter2"], "hunter2"),
]
WAITING = """
import sys
import murmura.node.commands.cli.entry as entry
entry.run = lambda arguments: print(*arguments, flush=True) or len(sys.stdin.read())
from murmura.node.commands.cli import main
main()
"""
SCRIPT = """
import sys, murmura
murmura.join(sys.argv[1]).close()
print(*sys.argv[1:], flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize(("words", "secret"), COMMANDS)
def test_a_restart_passes_secrets_in_the_environment(words, secret):
    arguments, variables = concealed(words)
    assert secret not in " ".join(arguments)
    assert revealed(arguments, variables) == words


def test_a_command_also_starts_where_nothing_can_be_erased(monkeypatch):
    monkeypatch.setattr(sys, "orig_argv", ["python", "status", "--join", INVITE])
    monkeypatch.setattr(sys, "platform", "win32")
    monkeypatch.setitem(sys.modules, "ctypes", None)
    erase_secrets()


def test_other_arguments_stay():
    words = ["run", "--join", "", "--relay-token", "off", "--api-key-file", "murmura1.txt", "-"]
    assert concealed(words) == (words, {})


@pytest.mark.process
@pytest.mark.guard
@pytest.mark.parametrize(
    ("program", "words", "secret"),
    [*((WAITING, *command) for command in COMMANDS), (SCRIPT, [INVITE, "--fast"], INVITE)],
    ids=range(len(COMMANDS) + 1),
)
def test_a_program_has_the_secret_and_the_process_list_does_not(program, words, secret):
    command = [sys.executable, "-c", program, *words]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:
        assert process.stdout.readline() == " ".join(words) + "\n"
        shown = psutil.Process(process.pid).cmdline()
    assert shown == ["*" * len(word) if secret in word else word for word in command]


@pytest.mark.process
@pytest.mark.guard
def test_a_member_and_its_children_show_no_invite_before_or_after_a_restart(tmp_path):
    with daemons() as started:
        started.append(owner := Daemon(tmp_path / "a", "--run", str(write_run_file(tmp_path))))
        owner.wait_ready()
        invite = owner.ask("invite")["invite"]
        started.append(member := Daemon(tmp_path / "b", "--join", invite))

        def command_lines():
            member.wait_ready()
            member.wait_until(lambda status: status["network"]["peers"] and status["run"]["name"])
            process = psutil.Process(member.process.pid)
            return str([each.cmdline() for each in (process, *process.children(recursive=True))])

        assert invite[-40:] not in command_lines()
        assert member.command("config", "set", "threads", "3").returncode == 0
        restarted = command_lines()
        assert "_MURMURA_ARGUMENT_" in restarted
        assert invite[-40:] not in restarted
