"""Runs a namespace's pods as processes, in place of the scheduler, the kubelet and the cluster's DNS.

Everything comes from the pod that the API server holds. Resource limits and network policies are
not applied. Probes are sent every second, and a slow reply is not a failure.
"""

import base64
import os
import re
import signal
import stat
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.deploy.live.container import Container
from tests.deploy.live.tools import TIMEOUT_S, run

PERIOD_S = 1.0


class Kubelet:
    def __init__(self, cluster, namespace, image, directory):
        self.running = {}
        """Containers by the name of their pod."""
        self.exits = []
        """The name and exit code of each pod that was terminated."""
        self._cluster, self._image, self._directory = cluster, image, directory
        self._api = f"/api/v1/namespaces/{namespace}"
        self._hosts = directory / "hosts"
        self._addresses = {"localhost": "127.0.0.1"}
        self._lock = threading.Lock()
        self._closing = threading.Event()
        self._tasks = {}

    @contextmanager
    def serving(self):
        with ThreadPoolExecutor(32) as pool:
            self._tasks["watch"] = pool.submit(self._watch, pool)
            try:
                yield self
            finally:
                self._closing.set()
        self.check()

    def starts_held(self):
        """Return a context in which no container starts, as during the pull of an image."""
        return self._lock

    def check(self):
        """Raise if a container has exited by itself or has failed its liveness probe."""
        for task in list(self._tasks.values()):
            if task.done():
                task.result()

    def _watch(self, pool):
        while not self._closing.wait(PERIOD_S):
            for pod in self._cluster.request("GET", f"{self._api}/pods")["items"]:
                if (uid := pod["metadata"]["uid"]) not in self._tasks:
                    self._tasks[uid] = pool.submit(self._run, pod)

    def _run(self, pod):
        name = pod["metadata"]["name"]
        path = f"{self._api}/pods/{name}"
        binding = {"metadata": {"name": name}, "target": {"name": "machine"}}
        self._cluster.request("POST", f"{path}/binding", binding)
        container = self.running[name] = self._start(pod)
        try:
            if (grace_s := self._probe_until_deleted(pod, container, path)) is not None:
                code = container.stop(signal.Signals[self._image.config["StopSignal"]], grace_s)
                self.exits.append((name, code))
                self._cluster.request("DELETE", path, {"gracePeriodSeconds": 0})
        finally:
            container.stop(signal.SIGKILL, TIMEOUT_S)

    def _probe_until_deleted(self, pod, container, path):
        """Return the grace period of the deletion, or None if the kubelet closes first."""
        (spec,) = pod["spec"]["containers"]
        started, reported = False, None
        while not self._closing.wait(PERIOD_S):
            metadata = self._cluster.request("GET", path)["metadata"]
            if "deletionTimestamp" in metadata:
                return metadata["deletionGracePeriodSeconds"]
            assert container.exit_code is None, container.log.read_text()
            started = started or _probe(container, spec, "startupProbe")
            assert not started or _probe(container, spec, "livenessProbe"), (
                container.log.read_text()
            )
            ready = started and _probe(container, spec, "readinessProbe")
            if ready != reported:
                conditions = [{"type": "Ready", "status": str(ready)}]
                status = {"phase": "Running", "podIP": container.address, "conditions": conditions}
                self._cluster.request("PATCH", f"{path}/status", {"status": status})
                reported = ready
        return None

    def _start(self, pod):
        metadata, security = pod["metadata"], pod["spec"]["securityContext"]
        (spec,) = pod["spec"]["containers"]
        assert "command" not in spec
        volumes = {each["name"]: self._volume(pod, each) for each in pod["spec"]["volumes"]}
        mounts = [
            (volumes[each["name"]], each["mountPath"], each.get("readOnly", False))
            for each in spec["volumeMounts"]
        ]
        with self._lock:
            self._hosts.touch()
            container = Container(
                self._image,
                self._directory / f"{metadata['name']}.log",
                arguments=spec["args"],
                environment=self._environment(pod, spec),
                user=(security["runAsUser"], security["runAsGroup"]),
                mounts=[*mounts, (self._hosts, "/etc/hosts", True)],
            )
            # Only a pod whose subdomain is a service has a name.
            service = self._cluster.request(
                "GET", f"{self._api}/services/{pod['spec']['subdomain']}"
            )
            domain = f"{service['metadata']['name']}.{metadata['namespace']}.svc.cluster.local"
            self._addresses[f"{pod['spec']['hostname']}.{domain}"] = container.address
            self._hosts.write_text("".join(f"{a} {name}\n" for name, a in self._addresses.items()))
        return container

    def _environment(self, pod, spec):
        values = {}
        for variable in spec["env"]:
            match variable:
                case {"value": text}:
                    value = re.sub(r"\$\((\w+)\)", lambda m: values.get(m[1], m[0]), text)
                case {"valueFrom": {"fieldRef": {"fieldPath": field}}}:
                    value = pod["metadata"][field.removeprefix("metadata.")]
                case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                    secret = self._cluster.request("GET", f"{self._api}/secrets/{name}")
                    value = base64.b64decode(secret["data"][key]).decode()
                case _:
                    raise NotImplementedError(variable)
            values[variable["name"]] = value
        return values

    def _volume(self, pod, volume):
        claim = volume.get("persistentVolumeClaim", {}).get("claimName")
        path = self._directory / (claim or f"{pod['metadata']['uid']}-{volume['name']}")
        path.mkdir(exist_ok=True)
        if "emptyDir" in volume:
            path.chmod(0o777)
        if "configMap" in volume:
            stored = self._cluster.request(
                "GET", f"{self._api}/configmaps/{volume['configMap']['name']}"
            )
            for name, text in stored["data"].items():
                (path / name).write_text(text)
        _apply_fs_group(path, pod["spec"]["securityContext"])
        return path


def _apply_fs_group(path, security):
    group, root = security["fsGroup"], os.stat(path)
    matches = root.st_gid == group and root.st_mode & stat.S_ISGID
    if not (matches and security.get("fsGroupChangePolicy") == "OnRootMismatch"):
        run("chgrp", "-R", group, path)
        run("chmod", "-R", "g+rwX", path)
        run("find", path, "-type", "d", "-exec", "chmod", "g+s", "{}", "+")


def _probe(container, spec, kind):
    get = spec[kind]["httpGet"]
    (port,) = (each["containerPort"] for each in spec["ports"] if each["name"] == get["port"])
    try:
        with urllib.request.urlopen(
            f"http://{container.address}:{port}{get['path']}", timeout=TIMEOUT_S
        ):
            return True
    except urllib.error.HTTPError as error:
        error.close()
    except OSError:
        pass
    return False
