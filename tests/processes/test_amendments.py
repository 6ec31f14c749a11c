"""Real daemons follow amendments in every mode."""

import re
from pathlib import Path

import pytest
import torch

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.stored.amendments.keys import default_key
from testkit.node.owners import security_table
from testkit.node.processes import daemons
from testkit.processes.forked import ForkedDaemon
from tests.processes.amending import FLAGS, amend, finished, until, weights
from tests.processes.releases import released as released
from tests.processes.releases import start_node

pytestmark = pytest.mark.process

TABLES = {
    "collective": "local_steps = 4\npeers_to_start = 2\nouter_momentum = 0.0",  # it outlasts any rate
    "gossip": "",
    "pipeline": "stages = 2\nmicrobatches = 2",
    "moe": "grid = [2, 2]\nhidden = 16\nnodes_to_start = 2",
}
ENDLESS = 1_000_000


@pytest.fixture
def start(tmp_path_factory):
    folder = tmp_path_factory.mktemp("a")
    text = folder / "text.txt"
    text.write_text("".join(f"{n} green bottles\n" for n in range(400)))

    def start(mode, *flags, steps=24, release=None, owner_flags=()):
        data = re.search(r"(?ms)^\[data\].*?(?=^\[model\])", run_file_for(str(text), context=16))[0]
        (folder / "run.toml").write_text(
            f'name = "bottles"\nmode = "{mode}"\n{data}[{mode}]\n{TABLES[mode]}\n'
            "[model]\nlayers = 2\nwidth = 16\nheads = 2\ncontext = 16\n"
            f"[training]\nsteps = {steps}\nbatch = 4\nevaluate_every = 8\n"
            + security_table(default_key(folder / "0").peer_id)
        )
        started.append(
            owner := ForkedDaemon(
                folder / "0", "--run", str(folder / "run.toml"), *FLAGS, *owner_flags
            )
        )
        owner.wait_ready()
        join = ("--join", owner.ask("invite")["invite"], "--data", str(text))
        started.append(start_node(folder / "1", *join, *FLAGS, *flags, release=release))
        if steps != ENDLESS:
            finished(started, 0)
        return started

    with daemons() as started:
        yield start


@pytest.mark.parametrize("mode", TABLES)
def test_a_finished_run_continues_from_its_weights(start, mode):
    """With a negligible learning rate, the weights show where each phase started."""
    owner, member = nodes = start(mode)
    final, apart = weights(owner), (weights(owner) - weights(member)).norm()
    shares_steps = mode in ("collective", "pipeline")
    if shares_steps:
        # A collective peer saves every 8 steps from its first checkpoint, which is at step 4 or 8.
        stored = owner.json("checkpoints", "list")["checkpoints"]
        averages = [one["step"] for one in stored if one["part"] == "outer" and one["step"] < 24]
        step = str(max(averages) if mode == "collective" else 16)
        earlier = weights(
            owner, "checkpoints", "export", "--step", step, "--also", str(member.paths.state_dir)
        )
    assert "only the run's owner" in member.command("amend", "--steps", "+8").stderr

    amend(owner, "--steps", "+8", "--lr", "1e-9")
    assert finished(nodes, 1) == {32}
    assert (weights(member) - final).norm() <= 1e-4 + 2 * apart
    if not shares_steps:
        assert all("checkpoint: batches=24" in node.log.read_text() for node in nodes)
        assert "cannot be rewound" in owner.command("amend", "--rewind", "16").stderr
        amend(owner, "--steps", "5")
        assert finished(nodes, 2) == {5}
        assert (weights(member) - final).norm() <= 1e-4 + 2 * apart
        return
    assert "no complete checkpoint" in owner.command("amend", "--rewind", "17").stderr
    amend(owner, "--rewind", step)
    assert finished(nodes, 2) == {32}
    assert (weights(member) - earlier).norm() < 1e-4 < (final - earlier).norm()
    amend(owner, "--rewind", "best", "--steps", "40", "--lr", "0.003")
    assert finished(nodes, 3) == {40}
    assert torch.equal(weights(owner), weights(member))


def step_of(status):
    return status["services"][status["run"]["mode"]]["step"] or 0


@pytest.mark.slow
def test_a_running_pipeline_resumes_from_its_last_step(start):
    owner, _ = nodes = start("pipeline", steps=ENDLESS)
    before = step_of(until(owner, lambda status: step_of(status) > 8))
    assert "amendment 1: learning rate" in amend(owner, "--lr", "0.001")
    for node in nodes:
        status = until(node, lambda status: status["services"]["amendments"]["applied"])
        status = until(node, lambda status: step_of(status) > 0)
        assert step_of(status) >= before
    status = until(owner, lambda now: step_of(now) > step_of(status) + 8)
    assert not status["network"]["faults"]
    for node in nodes:  # a checkpoint has the optimizer state
        assert "found checkpoints" in node.log.read_text()
        assert not list(node.paths.state_dir.rglob("earlier/*/checkpoints/stage*"))


@pytest.mark.slow
def test_a_paused_owner_serves_the_data_of_its_amendment(start, tmp_path):
    owner, member = start("collective")
    owner.ask("pause")
    until(owner, lambda status: status["life"]["state"] == "paused")
    (text := tmp_path / "more.txt").write_text("".join(f"{n} red jars\n" for n in range(400)))
    amend(owner, "--steps", "+8", "--data", str(text))
    until(member, lambda status: status["services"]["amendments"]["applied"])
    assert "libtorch" not in Path(f"/proc/{owner.process.pid}/maps").read_text()


@pytest.mark.slow
def test_members_apply_the_amendment_of_a_paused_owner(start):
    owner, member = start("collective", steps=ENDLESS)
    until(owner, lambda status: step_of(status) > 8)
    owner.ask("pause")
    until(owner, lambda status: status["life"]["state"] == "paused" and status["network"]["peers"])
    before = step_of(member.ask("status"))
    before = step_of(until(member, lambda status: step_of(status) > before + 50))
    assert "is at step" in owner.command("amend", "--steps", str(before - 20)).stderr
    amend(owner, "--lr", "0.001")
    until(member, lambda status: status["services"]["amendments"]["applied"])
    until(member, lambda status: step_of(status) > 0)
    resumed = re.findall(r"resuming from a checkpoint: batches=(\d+)", member.log.read_text())
    assert int(resumed[0]) >= before


@pytest.mark.slow
@pytest.mark.parametrize("released", ["be1a997"], indirect=True)
@pytest.mark.parametrize("mode", ["collective", "pipeline"])
def test_a_member_of_an_earlier_release_follows_an_extension(start, released, mode):
    owner, _ = nodes = start(mode, release=released)
    done = owner.command("amend", "--steps", "+8")
    assert "Members keep their state" in done.stderr, done.stderr
    assert finished(nodes, 1) == {32}


def test_bans_handover_and_data_that_is_not_shared(start, tmp_path):
    owner, member = nodes = start("collective", owner_flags=["--public"])
    peer = member.ask("id")["peer_id"]
    amend(owner, "--ban", peer)
    until(member, lambda status: "excluded" in str(status["unhealthy_reasons"]))
    assert not owner.ask("peers")["peers"]
    assert owner.command("bans").stdout.startswith(peer)
    assert "amend --unban" in owner.command("unban", peer).stdout
    amend(owner, "--unban", peer[-8:], "--owner", member.json("owner")["owner"])
    finished(nodes, 2)
    assert "only the run's owner" in owner.command("amend", "--steps", "+8").stderr
    assert owner.ask("id")["peer_id"] in amend(member, "--allowlist")

    (private := tmp_path / "diary.txt").write_text(
        "".join(f"day {n}: MARKER\n" for n in range(400))
    )
    amend(member, "--steps", "+8", "--data", str(private))
    status = until(owner, lambda status: "--data PATH" in str(status["unhealthy_reasons"]))
    assert status["services"]["collective"]["steps"] == 24
    assert not any(
        b"MARKER" in f.read_bytes() for f in owner.paths.state_dir.rglob("*") if f.is_file()
    )
    owner.stop()
    nodes.append(ForkedDaemon(owner.paths.state_dir, "--data", str(private), *FLAGS))
    assert finished(nodes[1:], 4) == {32}
