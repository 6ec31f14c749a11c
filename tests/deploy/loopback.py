"""Runs the commands of deployment files as plain processes on loopback, without root."""

import base64
import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import urllib.request
from contextlib import suppress
from functools import partial

from murmura.node.machine.control.local import LOOPBACK, MURMURA
from testkit import patience
from testkit.node.processes import environment
from testkit.patience import PATIENCE_S

until = partial(patience.until, every_s=1.0, timeout_s=2 * PATIENCE_S)


def install(directory, name, *command):
    """Make `command` available as the program `name`."""
    (directory / name).write_text(f'#!/bin/sh\nexec {shlex.join(map(str, command))} "$@"\n')
    (directory / name).chmod(0o755)


def machine_environment(home):
    """Return the variables of an offline machine that has `murmura` in `home/bin`."""
    (home / "bin").mkdir()
    install(home / "bin", "murmura", *MURMURA)
    return environment(home) | {
        "PATH": f"{home / 'bin'}{os.pathsep}{os.defpath}",
        "HF_HUB_OFFLINE": "1",
        "OMP_NUM_THREADS": "1",
        "MURMURA_THREADS": "1",
        "MURMURA_LISTEN": LOOPBACK[1],
    }


def training(report):
    """Return the training section of a status; empty while there is none."""
    return report["services"].get(report["run"]["mode"], {}) if report.get("run") else {}


def end_soon(step, amend):
    """Shorten an endless run. `amend` takes a length, and fails if a member is already beyond it."""
    for doublings in range(16):
        if (amended := amend(str(step + (100 << doublings)))).returncode == 0:
            return
        assert "the run would end at step" in amended.stderr, amended.stderr
    raise AssertionError(amended.stderr)


def _free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


class Pod:
    """A pod of a rendered StatefulSet. Its mounts are below `root`, and its addresses on loopback."""

    def __init__(self, resources, root, **variables):
        self.spec = resources["StatefulSet"]["spec"]["template"]["spec"]
        (self.container,) = self.spec["containers"]
        self._root = root
        self._process = None
        self._http = f"127.0.0.1:{_free_port()}"
        self.log = root / "log"
        self.volumes = {
            mount["name"]: self._path(mount["mountPath"])
            for mount in self.container["volumeMounts"]
        }
        for directory in self.volumes.values():
            directory.mkdir(parents=True)
        for volume in self.spec["volumes"]:
            if "configMap" in volume:
                for name, text in resources["ConfigMap"]["data"].items():
                    (self.volumes[volume["name"]] / name).write_text(text)
        self._environment = machine_environment(root) | self._variables(resources) | variables

    def _path(self, path):
        return self._root / path.lstrip("/")

    def _variables(self, resources):
        values = {"TMPDIR": str(self.volumes["tmp"])}
        for variable in self.container["env"]:
            match variable:
                case {"name": name, "value": value}:
                    values[name] = str(self._path(value)) if value.startswith("/") else value
                case {"name": name, "valueFrom": {"secretKeyRef": {"key": key}}}:
                    values[name] = base64.b64decode(resources["Secret"]["data"][key]).decode()
        port = _free_port()
        if "MURMURA_ANNOUNCE" in values:
            values["MURMURA_ANNOUNCE"] = f"/dns4/localhost/tcp/{port}"
        listen = f"/ip4/127.0.0.1/tcp/{port}"
        return values | {"MURMURA_LISTEN": listen, "MURMURA_HTTP_LISTEN": self._http}

    def start(self, container=None):
        """Start the node, or an init container."""
        container = container or self.container
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                container.get("command", ["murmura"]) + container.get("args", []),
                cwd=self._path(container.get("workingDir", "/")),
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        return self._process

    def evict(self):
        """Return the exit code. Only the claimed volumes remain."""
        self._process.send_signal(signal.SIGTERM)
        code = self._process.wait(self.spec["terminationGracePeriodSeconds"])
        for volume in self.spec["volumes"]:
            if "emptyDir" in volume:
                shutil.rmtree(self.volumes[volume["name"]])
                self.volumes[volume["name"]].mkdir()
        return code

    def kill(self):
        if self._process:
            self._process.kill()
            self._process.wait()

    def attempt(self, *words):
        """Like `kubectl exec POD -- murmura WORDS`."""
        return subprocess.run(
            ["murmura", *map(str, words)],
            cwd=self._path(self.container.get("workingDir", "/")),
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )

    def murmura(self, *words):
        done = self.attempt(*words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def status(self):
        assert self._process.poll() is None, self.log.read_text()
        return json.loads(self.attempt("status", "--json").stdout)

    def passes(self, probe):
        assert self._process.poll() is None, self.log.read_text()
        url = f"http://{self._http}{self.container[probe]['httpGet']['path']}"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(url, timeout=PATIENCE_S):
                return True
        except OSError as error:
            with suppress(AttributeError):  # only an HTTP error has a response
                error.close()
            return False
