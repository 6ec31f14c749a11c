"""State directories that earlier releases wrote are exported unchanged, and their runs resume."""

import json
import subprocess
from contextlib import ExitStack, contextmanager

import pytest
import torch
from safetensors.torch import load_file

from murmura.node.machine.control.local import stop_all
from testkit.contract.runs import command
from testkit.patience import PATIENCE_S
from testkit.processes.pipeline_nodes import USUAL
from tests.processes.releases import TEXT_MODEL, TRAINING, VARIANTS, run_file_of, start_node
from tests.processes.releases import released as released

pytestmark = [pytest.mark.process, pytest.mark.slow]

RATE = 1e-3
STEPS = 60
TABLES = {
    "collective": "local_steps = 10\nouter_rate = 1.0\nouter_momentum = 0.0",
    "gossip": "batch_every_s = 0.02",
    # Experts are saved at most once a second, which must be only a few steps on any machine.
    "moe": "grid = [2]\nk = 2\nhidden = 32\nbatch_every_s = 0.2",
    "pipeline": "stages = 2\nmicrobatches = 2\nreplicas_to_start = 1",
}
KEEP_ALL = ("--checkpoint-every-steps", "1", "--checkpoints-kept", "1000")


def section(status):
    return status["services"].get("collective", {})


def tensors_in(export):
    (file,) = export.glob("*.safetensors") if export.is_dir() else [export]
    return load_file(file)


@pytest.mark.parametrize("released", ["54ddfb1"], indirect=True)
@pytest.mark.parametrize("variant", VARIANTS)
def test_a_released_state_is_exported_and_resumed(tmp_path_factory, released, variant):
    folder = tmp_path_factory.mktemp("r")
    flags = ("--run", str(run_file_of(variant, folder, released)), "--threads", "1")
    with start_node(folder / "node", *flags, release=released) as node:
        node.wait_ready(PATIENCE_S)
        before = node.wait_until(lambda status: section(status).get("rounds"), PATIENCE_S)
        assert node.stop() == 0

    ours, theirs = folder / "ours", folder / "theirs"
    export = [*released["command"], "export", theirs, "--state-dir", folder / "node"]
    subprocess.run(export, env=released["environ"], check=True, timeout=PATIENCE_S)
    command(folder / "node", "export", ours)
    torch.testing.assert_close(tensors_in(ours), tensors_in(theirs), rtol=0, atol=0)

    with start_node(folder / "node", "--threads", "1") as node:
        node.wait_ready(PATIENCE_S)
        after = node.wait_until(lambda status: section(status).get("steps_trained"), PATIENCE_S)
        assert after["run"]["run_id"] == before["run"]["run_id"]
        assert "resuming from a checkpoint" in node.log.read_text()
        averaged_at = [section(s)["fragments"][0]["averaged_at_step"] for s in (before, after)]
        assert averaged_at[1] >= averaged_at[0] > 0
        node.wait_until(lambda status: section(status)["rounds"], PATIENCE_S)
        assert node.stop() == 0


@contextmanager
def trained(folder, mode, steps, *flags, release=None):
    """Yield the statuses of a run's nodes once they have reached a step, and then stop them."""

    def has_trained(status):
        return (status["services"].get(mode, {}).get("step") or 0) >= steps

    with ExitStack() as stack:
        nodes, source = [], ("--run", str(folder / "run.toml"))
        for number in range(2 if mode == "pipeline" else 1):
            node = start_node(folder / f"n{number}", *source, *USUAL, *flags, release=release)
            nodes.append(stack.enter_context(node))
            node.wait_ready(PATIENCE_S)
            source = ("--join", nodes[0].ask("invite")["invite"])
            source += ("--data", str(folder / "text.txt"))
        yield [node.wait_until(has_trained, PATIENCE_S) for node in nodes]
        assert stop_all(nodes) == dict.fromkeys(nodes, 0)


def checkpoints(folder):
    """Return the checkpoints of all nodes, earliest first."""
    nodes = folder.glob("n[0-9]")
    listings = (command(node, "checkpoints", "list", "--json").stdout for node in nodes)
    found = [one for listing in listings for one in json.loads(listing)["checkpoints"]]
    return sorted(found, key=lambda one: one["step"])


def weights(checkpoint):
    tensors = sorted(load_file(checkpoint["path"]).items())
    return torch.cat([value.flatten() for name, value in tensors if name.startswith("parameters/")])


def identities(statuses):
    return [(status["run"]["run_id"], status["node"]["peer_id"]) for status in statuses]


@pytest.mark.parametrize("mode", TABLES)
def test_every_part_continues_from_its_stored_weights(tmp_path_factory, released, mode):
    folder = tmp_path_factory.mktemp("s")
    (text := folder / "text.txt").write_text("".join(f"{n} bottles\n" for n in range(5000)))
    describe = [*released["command"], "config", "data", text]
    data = subprocess.check_output(describe, env=released["environ"], text=True)
    (folder / "run.toml").write_text(
        f'name = "stored"\nmode = "{mode}"\n{data}{TEXT_MODEL}{TRAINING}'
        f"[optimizer]\nlr = {RATE}\n[{mode}]\n{TABLES[mode]}\n"
    )
    with trained(folder, mode, STEPS, release=released) as statuses:
        before = identities(statuses)
    earlier = checkpoints(folder)
    stored = {one["part"]: (one["step"], weights(one)) for one in earlier}
    assert stored

    with trained(folder, mode, earlier[-1]["step"] + 25, *KEEP_ALL) as statuses:
        assert identities(statuses) == before
    known = {one["path"] for one in earlier}
    first_new = {
        one["part"]: one for one in reversed(checkpoints(folder)) if one["path"] not in known
    }
    for part, (step, stored_weights) in stored.items():
        steps = first_new[part]["step"] - step
        assert 0 <= steps <= STEPS // 3, part
        # Adam moves a weight by about the rate in each step.
        distance = (weights(first_new[part]) - stored_weights).abs().max()
        assert distance <= 2 * RATE * steps, part
