"""A real daemon through all of its restarts."""

import json
import threading
import time
from contextlib import contextmanager, suppress

from murmura.node.errors import NodeError
from testkit.contract import launcher
from testkit.contract.runs import command
from testkit.patience import PATIENCE_S
from testkit.processes.forked import ForkedDaemon

_FLAGS = ("--threads", "1", "--checkpoint-every-s", "0.5")


class _RestartingDaemon(ForkedDaemon):
    """Is forked again whenever it exits in place of executing itself."""

    def __init__(self, state_dir, *flags, network):
        super().__init__(state_dir, *flags, network=network, program=launcher.main)
        self._closed = threading.Event()
        self._watcher = threading.Thread(target=self._restart_on_request)
        self._watcher.start()

    def _restart_on_request(self):
        request = self.paths.state_dir / launcher.RESTART
        while not self._closed.wait(0.05):
            if request.exists():
                self.process.wait(PATIENCE_S)
                arguments, environ = json.loads(request.read_text())
                request.unlink()
                self.process = self._spawn(arguments, environ)

    def close(self):
        self._closed.set()
        self._watcher.join()
        super().close()


class Member:
    def __init__(self, state_dir, mode, started, network=None):
        self.state_dir = state_dir
        self.daemon = None
        self._mode = mode
        self._network = network
        self._started = started

    def start(self, *arguments):
        """Without arguments, it resumes its last run."""
        flags = (*map(str, arguments), *_FLAGS)
        if self.daemon is not None:
            self.daemon.close()
        self.daemon = _RestartingDaemon(self.state_dir, *flags, network=self._network)
        self._started.append(self.daemon)
        self.daemon.wait_ready()

    def command(self, *arguments, stdin=None):
        return command(self.state_dir, *arguments, stdin=stdin)

    def json(self, *arguments):
        return json.loads(self.command(*arguments, "--json").stdout)

    @contextmanager
    def fault(self, name):
        (self.state_dir / name).touch()
        yield
        (self.state_dir / name).unlink()

    def until_status(self, condition):
        """Wait through restarts for a status that meets the condition, and return it."""
        deadline_s = time.monotonic() + PATIENCE_S
        status = None
        while time.monotonic() < deadline_s:
            with suppress(NodeError, KeyError):
                if condition(status := self.daemon.ask("status")):
                    return status
            time.sleep(0.1)
        raise AssertionError(f"{self.daemon.tail(30)}\n{status and status['services']}")

    def until(self, condition):
        """Like `until_status`, for the mode's section."""
        status = self.until_status(lambda status: condition(status["services"][self._mode]))
        return status["services"][self._mode]

    def step(self):
        return self.until(lambda section: section["step"] is not None)["step"]

    def until_past(self, step):
        return self.until(lambda section: (section["step"] or 0) > step)

    def stored_step(self):
        """Return the step up to which the node's model is on its disk."""
        stored = self.json("checkpoints", "list")["checkpoints"]
        # Remote experts count steps of their own.
        return max(each["step"] for each in stored if not each["part"].startswith("expert"))
