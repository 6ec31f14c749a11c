"""A user's machine: an empty home directory, the installed package, and terminals."""

import json
import os
import pty
import re
import signal
import subprocess
import termios
import threading
import time
from contextlib import suppress

from murmura.node.errors import NodeError
from murmura.node.machine.control.client import running_status
from murmura.node.machine.host.paths import Paths
from testkit.journeys.pages import INVITE

LOOPBACK = "/ip4/127.0.0.1/tcp/0"
TIMEOUT_S = 600.0
"""For one step of a journey, which may be a whole training run. Only a hang reaches it."""


class Machine:
    def __init__(self, home, bin_dir):
        self.home = home
        self.terminals = []
        self.prefix = ""
        """Runs each command, for example in a network namespace."""
        self.environment = {
            "HOME": str(home),
            "PATH": f"{bin_dir}:{os.defpath}",
            "TERM": "xterm",
            "LANG": "C.UTF-8",
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
            "MURMURA_NOTICES": "off",
            "MURMURA_LISTEN": LOOPBACK,
            "MURMURA_THREADS": "1",
            "MURMURA_NICE": "0",
        }

    def attempt(self, command):
        return subprocess.run(
            f"exec {self.prefix} {command}",
            shell=True,
            cwd=self.home,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )

    def run(self, command):
        """Run a command that must succeed, and return its standard output."""
        done = self.attempt(command)
        assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def run_python(self, code):
        (self.home / "script.py").write_text(code)
        return self.run("python script.py")

    def start(self, command, invite=INVITE):
        """Start a command in a terminal of its own."""
        self.terminals.append(Terminal(self, command.replace(INVITE, invite)))
        return self.terminals[-1]

    def training(self):
        """Return the training section of the node's status; empty while there is none."""
        return _training_in(json.loads(self.attempt("murmura status --json").stdout))

    def training_if(self, condition):
        """Return `training()` if it meets the condition.

        The socket is asked first: polling with the command would take a third of a core.
        """
        state_dir = self.home / ".local/state/murmura"
        try:
            report = running_status(Paths(state_dir, state_dir / "run"))
        except NodeError:
            return None
        if condition(_training_in(report or {})) and condition(section := self.training()):
            return section
        return None


def _training_in(report):
    return report["services"].get(report["run"]["mode"], {}) if "run" in report else {}


class Terminal:
    """A command that runs in a pseudo-terminal."""

    def __init__(self, machine, command):
        self.machine = machine
        self.command = command
        self._output = bytearray()
        ours, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, (24, 80))
        # A test run in the background of a shell inherits an ignored SIGINT.
        # Opening the terminal makes it the controlling one of the new session.
        self._process = subprocess.Popen(
            f"exec <>{os.ttyname(theirs)}; exec env --default-signal=INT {machine.prefix} {command}",
            shell=True,
            cwd=machine.home,
            env=machine.environment,
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            start_new_session=True,
        )
        os.close(theirs)
        self._keyboard = ours
        self._reader = threading.Thread(target=self._read, args=(ours,), daemon=True)
        self._reader.start()

    def _read(self, descriptor):
        with suppress(OSError), open(descriptor, "rb", buffering=0) as screen:  # EIO at the end
            while data := screen.read(65536):
                self._output += data

    @property
    def text(self):
        """Everything printed so far, without escape sequences."""
        return re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]|\r", "", self._output.decode("utf-8", "replace"))

    @property
    def lines(self):
        """The lines as they are left on the screen."""
        rows = self._output.decode("utf-8", "replace").split("\n")
        return [row.rpartition("\x1b[K")[2].strip("\r") for row in rows]

    def answer(self, question, text=""):
        self.expect(question)
        os.write(self._keyboard, f"{text}\n".encode())

    def until(self, condition, every_s=0.1):
        """Return the first true result of `condition`. Fails if the command exits before that."""
        deadline_s = time.monotonic() + TIMEOUT_S
        while True:
            running = self._reader.is_alive()
            if result := condition():
                return result
            assert running, f"`{self.command}` has exited"
            assert time.monotonic() < deadline_s, f"`{self.command}` hangs"
            time.sleep(every_s)

    def expect(self, pattern):
        return self.until(lambda: re.search(pattern, self.text))

    def invite(self):
        return self.expect(r"(murmura1\w+)\W")[1]

    def reaches(self, key):
        """Wait until `key` is true in the training status of this node, and return that status."""
        return self.until_training(lambda section: section.get(key))

    def until_training(self, condition):
        """Wait for a training status of this node that meets the condition, and return it."""
        return self.until(lambda: self.machine.training_if(condition), every_s=0.5)

    def wait(self):
        code = self._process.wait(TIMEOUT_S)
        self._reader.join(TIMEOUT_S)
        return code

    def interrupt(self, number=signal.SIGINT):
        """Signal the whole process group, as Ctrl-C does, and return the exit code."""
        if self._process.poll() is None:
            os.killpg(self._process.pid, number)
        return self.wait()
