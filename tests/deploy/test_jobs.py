"""Whole jobs on the pods of the rendered manifests, which run as processes on loopback."""

import re
import shlex
import shutil
from functools import partial

import pytest

from murmura.node import exit_codes
from testkit.journeys.pages import commands
from testkit.journeys.steps import MODEL
from testkit.node.processes import REPOSITORY
from testkit.patience import PATIENCE_S
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.folders import transformers
from tests.deploy.loopback import Pod, training, until
from tests.deploy.manifests import copy_manifests, needs_kubectl, render

pytestmark = [pytest.mark.process, pytest.mark.long, needs_kubectl]


@pytest.fixture
def manifests(tmp_path):
    return copy_manifests(tmp_path)


@pytest.fixture
def new_pod(manifests, tmp_path_factory):
    pods = []

    def create(overlay, **variables):
        resources = render(manifests / "overlays" / overlay)
        pods.append(Pod(resources, tmp_path_factory.mktemp("p"), **variables))
        return pods[-1]

    yield create
    for pod in pods:
        pod.kill()


def test_the_pods_run_the_quick_start_and_its_model_outlives_them(manifests, new_pod):
    _, train, chat, _ = map(shlex.split, commands("README.md", "Quick start"))
    first = new_pod("train")
    assert first.container["args"] == [*train[1:], "--stay"]
    first.container["args"] += ["--members", "2", "--epochs", "4", "--no-rehearse"]
    files = first.volumes["files"]
    (upload,) = first.spec["initContainers"]
    waiting = first.start(upload)
    shutil.copy(REPOSITORY / "examples" / "faq.csv", files)
    write_family("smollm2", files / f"{MODEL}-Instruct")
    assert waiting.poll() is None
    (files / "ready").touch()
    assert waiting.wait(PATIENCE_S) == 0

    first.start()
    until(lambda: first.passes("startupProbe") and first.passes("readinessProbe"))
    invite = first.murmura("invite")
    (manifests / "join" / "invite.txt").write_text(invite)
    assert first.evict() == exit_codes.FAILED  # as long as the model is not saved
    first.start()
    second = new_pod("cpu")
    second.start()
    model = files / chat[-1]
    until(lambda: first.status() and (model / "config.json").exists())
    for pod in (first, second):
        until(lambda pod=pod: training(pod.status()).get("finished"))
        assert pod.status()["run"]["private"]
        assert pod.passes("livenessProbe")
    assert first.evict() == second.evict() == 0

    first.start()  # a finished job must neither train again nor exit
    until(lambda: first.passes("readinessProbe") and training(first.status()).get("finished"))
    assert first.evict() == 0
    assert invite.strip() not in first.log.read_text() + second.log.read_text()
    shutil.rmtree(first.volumes["state"])
    assert {path.name for path in files.iterdir()} == {
        "faq.csv",
        "ready",
        "HuggingFaceTB",
        model.name,
    }
    transformers.AutoModelForCausalLM.from_pretrained(model)


TINY = """
[model]
layers = 2
width = 16
heads = 2
context = 16
[training]
steps = 10000000
batch = 4
evaluation_samples = 4
[optimizer]
warmup_steps = 2
"""


def run_file(generated, name):
    """Keep the data and the owner of a generated run file. The run never ends by itself."""
    kept = re.findall(r"(?ms)^\[(?:data|security)\].*?(?=^\[|\Z)", generated)
    return "\n".join((f'name = "{name}"\nmode = "gossip"', *kept, TINY))


def train_on(name, *pods):
    """Wait until each pod's status shows further steps in the run of this name."""

    def step(pod, beyond):
        status = pod.status()
        found = training(status).get("step") or 0
        return found > beyond and status["run"]["name"] == name and found

    for pod in pods:
        first = until(partial(step, pod, 0))
        until(partial(step, pod, first))


def test_a_team_survives_evictions_and_follows_its_owner_to_the_next_run(manifests, new_pod):
    (manifests / "overlays" / "first" / "run.toml").touch()
    owner = new_pod("first")
    state = owner.volumes["state"]
    (state / "text.txt").write_text("The apples are ripe, and the geese fly south again.\n" * 200)
    generated = owner.murmura("new", state / "text.txt")
    (owner.volumes["run"] / "run.toml").write_text(run_file(generated, "first"))
    owner.start()
    until(lambda: owner.passes("readinessProbe"))
    (manifests / "join" / "invite.txt").write_text(owner.murmura("invite"))
    member = new_pod("cpu", MURMURA_FOLLOW="true")
    member.start()
    train_on("first", owner, member)
    (state / "next.toml").write_text(run_file(generated, "next"))
    owner.murmura("team", "add", state / "next.toml", "--now")
    train_on("next", owner, member)

    for pod in (member, owner):
        identity = pod.murmura("id")
        assert pod.evict() == 0
        pod.start()
        train_on("next", owner, member)
        assert pod.murmura("id") == identity
    for pod in (member, owner):
        until(lambda pod=pod: pod.attempt("status").returncode == 0)  # healthy
        assert pod.status()["run"]["private"]
    assert owner.evict() == member.evict() == 0
