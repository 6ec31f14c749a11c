"""The image, and the manifests on a real API server, whose pods run from that image."""

import json
import re
import shutil
import signal

import pytest

from tests.deploy.live import image as images
from tests.deploy.live.cluster import control_plane
from tests.deploy.live.container import Container, bridge
from tests.deploy.live.kubelet import Kubelet
from tests.deploy.live.prometheus import prometheus, scrape_job
from tests.deploy.live.runs import run_file
from tests.deploy.live.tools import DEPLOY, TIMEOUT_S, run, until

OVERLAYS = sorted(path.name for path in (DEPLOY / "kubernetes/overlays").iterdir())
FIRST, *JOINERS = PODS = ("murmura-first-0", "murmura-0", "murmura-1")
RUN = run_file("collective", "local_steps = 20")


@pytest.fixture(scope="module")
def network():
    with bridge():
        yield


@pytest.fixture(scope="module")
def cluster(network, tmp_path_factory):
    with control_plane(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    image = images.build(tmp_path_factory.mktemp("image"))
    yield image
    shutil.rmtree(image.root)


@pytest.fixture
def manifests(tmp_path):
    copy = shutil.copytree(DEPLOY / "kubernetes", tmp_path / "kubernetes")
    (copy / "overlays/first/run.toml").write_text(RUN)
    (copy / "join/invite.txt").write_text("murmura1test\n")
    return copy


def _apply(cluster, namespace, overlay):
    return cluster.attempt("-n", namespace, "apply", "--warnings-as-errors", "-k", overlay)


def _pods(cluster, namespace):
    pods = cluster.request("GET", f"/api/v1/namespaces/{namespace}/pods")["items"]
    return {pod["metadata"]["name"]: pod for pod in pods}


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_a_restricted_namespace_admits_the_overlay_and_its_pods(cluster, manifests, overlay):
    cluster.create_restricted_namespace(overlay)
    applied = _apply(cluster, overlay, manifests / "overlays" / overlay)
    assert applied.returncode == 0, applied.stderr
    until(lambda: len(_pods(cluster, overlay)) == (1 if overlay in ("first", "train") else 2))


def test_a_restricted_namespace_objects_to_a_privilege(cluster, manifests):
    path = manifests / "base/statefulset.yaml"
    path.write_text(path.read_text().replace("Escalation: false", "Escalation: true"))
    cluster.create_restricted_namespace("privileged")
    applied = _apply(cluster, "privileged", manifests / "overlays/cpu")
    assert applied.returncode != 0
    assert "violate PodSecurity" in applied.stderr


def _training(container):
    """Return the training section of the node's status; empty while there is none."""
    shown = container.execute("murmura", "status", "--json").stdout
    return json.loads(shown or "{}").get("services", {}).get("collective", {})


def test_the_image_trains_with_its_own_defaults(network, image, tmp_path):
    """The mounts are those of `docker run` in deploy/README.md, and a run file."""
    # A new volume is a copy of the image's directory.
    for source, name in (("var/lib/murmura", "state"), ("run/murmura", "runtime"), ("tmp", "tmp")):
        run("cp", "-a", image.root / source, tmp_path / name)
    (tmp_path / "tmp/run.toml").write_text(RUN)
    paths = {"state": "/var/lib/murmura", "runtime": "/run/murmura", "tmp": "/tmp"}
    container = Container(
        image,
        tmp_path / "log",
        arguments=image.config["Cmd"],
        environment={"MURMURA_RUN": "/tmp/run.toml"},
        user=image.config["User"].split(":"),
        mounts=[(tmp_path / name, path, False) for name, path in paths.items()],
    )
    try:
        until(lambda: container.exit_code is not None or _training(container).get("step"))
        assert container.exit_code is None, container.log.read_text()
        _, *healthcheck = image.config["Healthcheck"]["Test"]
        until(lambda: container.execute(*healthcheck).returncode == 0)
        assert "Read-only" in container.execute("touch", "/var/tmp/file").stderr
        extras = container.execute("python", "-c", "import bitsandbytes, peft, transformers")
        assert extras.returncode == 0, extras.stderr
    finally:
        code = container.stop(signal.Signals[image.config["StopSignal"]], TIMEOUT_S)
    assert code == 0, container.log.read_text()


class Swarm:
    """The namespace `murmura`, and what an operator does with it."""

    def __init__(self, cluster, kubelet):
        self.cluster, self.kubelet = cluster, kubelet

    def until(self, condition):
        return until(lambda: self.kubelet.check() or condition(), every_s=1)

    def wait_ready(self, *names):
        def ready():
            pods = _pods(self.cluster, "murmura")
            return {
                name
                for name, pod in pods.items()
                if "deletionTimestamp" not in pod["metadata"]
                for condition in pod["status"].get("conditions", [])
                if (condition["type"], condition["status"]) == ("Ready", "True")
            }

        self.until(lambda: ready() == set(names))

    def murmura(self, pod, *words):
        done = self.kubelet.running[pod].execute("murmura", *words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def train_together(self, beyond=0):
        """Wait until each pod has averaged with both others after this step, and return its step."""

        def step(name):
            section = _training(self.kubelet.running[name])
            return section.get("group") == 3 and section["step"] > beyond and section["step"]

        self.wait_ready(*PODS)
        return max(self.until(lambda name=name: step(name)) for name in PODS)

    def evict(self, name):
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        path = f"/api/v1/namespaces/murmura/pods/{name}/eviction"
        return self.cluster.attempt("create", "--raw", path, "-f", "-", input=json.dumps(eviction))

    def scale(self, name, replicas):
        self.cluster.kubectl(
            "-n", "murmura", "scale", "statefulset", name, f"--replicas={replicas}"
        )


@pytest.fixture(scope="module")
def swarm(cluster, image, tmp_path_factory):
    directory = tmp_path_factory.mktemp("pods")
    manifests = shutil.copytree(DEPLOY / "kubernetes", directory / "kubernetes")
    cluster.create_restricted_namespace("murmura")
    with Kubelet(cluster, "murmura", image, directory).serving() as kubelet:
        swarm = Swarm(cluster, kubelet)
        (manifests / "overlays/first/run.toml").write_text(RUN)
        assert _apply(cluster, "murmura", manifests / "overlays/first").returncode == 0
        swarm.wait_ready(FIRST)
        (manifests / "join/invite.txt").write_text(swarm.murmura(FIRST, "invite"))
        assert _apply(cluster, "murmura", manifests / "overlays/cpu").returncode == 0
        yield swarm


def test_a_founder_and_two_joiners_train_and_export(swarm):
    swarm.train_together()
    swarm.murmura(JOINERS[0], "export", "/var/lib/murmura/model.safetensors")
    assert (
        swarm.kubelet.running[JOINERS[0]]
        .execute("test", "-s", "/var/lib/murmura/model.safetensors")
        .returncode
        == 0
    )


def test_prometheus_discovers_and_scrapes_the_pods(swarm, tmp_path):
    swarm.wait_ready(*PODS)
    job = scrape_job("murmura-kubernetes")
    job["kubernetes_sd_configs"][0]["kubeconfig_file"] = str(swarm.cluster.kubeconfig)
    with prometheus(tmp_path, job) as server:
        swarm.until(lambda: len(server.query("murmura_step")) == len(PODS))
        assert sorted(each["metric"]["pod"] for each in server.query("up")) == sorted(PODS)


def test_an_evicted_founder_drains_and_returns_at_another_address(swarm):
    step, before = swarm.train_together(), swarm.kubelet.running[FIRST]
    peer_id = swarm.murmura(FIRST, "id")
    with swarm.kubelet.starts_held():
        swarm.until(lambda: swarm.evict(FIRST).returncode == 0)
        assert "disruption budget" in swarm.evict(JOINERS[0]).stderr
        swarm.until(lambda: swarm.kubelet.exits)
        assert swarm.kubelet.exits.pop() == (FIRST, 0)
        survivor = swarm.kubelet.running[JOINERS[0]]
        step = _training(survivor)["step"] + 40
        swarm.until(lambda: _training(survivor)["step"] > step)
    swarm.train_together(beyond=step)
    assert swarm.kubelet.running[FIRST].address != before.address
    assert swarm.murmura(FIRST, "id") == peer_id


def test_the_run_resumes_from_its_volumes_after_all_pods_have_stopped(swarm):
    earliest = swarm.train_together()
    step = swarm.train_together(beyond=earliest + 40)
    swarm.scale("murmura", 0)
    swarm.scale("murmura-first", 0)
    swarm.until(lambda: not _pods(swarm.cluster, "murmura"))
    assert sorted(swarm.kubelet.exits) == sorted((name, 0) for name in PODS)
    swarm.scale("murmura", 2)
    swarm.scale("murmura-first", 1)
    swarm.train_together(beyond=step)
    for name in PODS:
        last_start = swarm.kubelet.running[name].log.read_text().rpartition("ready: peer_id")[2]
        assert int(re.search(r"resuming from a checkpoint: step=(\d+)", last_start)[1]) >= earliest
