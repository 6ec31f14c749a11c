"""Daemons of this checkout train together with those of earlier releases, which are taken from git."""

import os
import subprocess
from contextlib import ExitStack

import pytest
import torch
from safetensors.torch import load_file

from murmura.node.machine.control.local import MURMURA, LocalNode
from murmura.protocols.version import __version__
from testkit.patience import PATIENCE_S
from testkit.processes.pipeline_nodes import USUAL
from tests.processes.releases import TEXT_MODEL, TRAINING, run_file_of, start_node
from tests.processes.releases import released as released

pytestmark = [pytest.mark.process, pytest.mark.slow]

STEPS = 30

DIGITS = '[data]\nkind = "digits"\n[model]\nkind = "mlp"\nlayers = 3\nwidth = 32\n'
TABLES = {
    "pipeline": "stages = 3\nmicrobatches = 6\nreplicas_to_start = 1\ndirect = true",
    "collective": "local_steps = 10\npeers_to_start = 3",
    "gossip": 'batch_every_s = 0.02\nneighbours_to_start = 2\n[optimizer]\nkind = "sgd"\nlr = 0.02',
    "moe": "grid = [2, 2]\nk = 1\nhidden = 32\nnodes_to_start = 3",
}
TOGETHER = {
    "pipeline": lambda section: len(section["members"]) == 3,
    "collective": lambda section: section["group"] == 3,
    "gossip": lambda section: section["neighbours_live"] == 2 and section["models_taken"] > 0,
    "moe": lambda section: section["peers"] == 3 and section["experts_hosted"] > 0,
}


def write_run(folder, released, mode):
    """Return the flags of the node that starts a run, and those that its members add."""
    (text := folder / "text.txt").write_text(" ".join(map(str, range(5000))))
    data = subprocess.check_output(
        [*released["command"], "config", "data", text, "--kind", "text"],
        env=released["environ"],
        text=True,
    )
    model = DIGITS if mode == "gossip" else data + TEXT_MODEL
    (run := folder / "run.toml").write_text(
        f'name = "mixed"\nmode = "{mode}"\n{model}{TRAINING}[{mode}]\n{TABLES[mode]}\n'
    )
    return ("--run", str(run), *USUAL), ("--data", str(text), *USUAL)


def train_together(nodes, mode, earlier=(0, 0, 0)):
    """Wait until each node is `STEPS` past its earlier step, and return their steps."""

    def step_of(node, least):
        def has_trained(status):
            section = status["services"].get(mode, {})
            return (section.get("step") or 0) >= least and TOGETHER[mode](section)

        return node.wait_until(has_trained, PATIENCE_S)["services"][mode]["step"]

    return [step_of(node, step + STEPS) for node, step in zip(nodes, earlier, strict=True)]


@pytest.mark.parametrize("releases", ["new new old", "old old new"])
@pytest.mark.parametrize("mode", TABLES)
@pytest.mark.parametrize("released", ["be1a997"], indirect=True)
def test_releases_train_together_without_protocol_faults(
    tmp_path_factory, released, mode, releases
):
    folder = tmp_path_factory.mktemp("m")
    flags, of_members = write_run(folder, released, mode)
    with ExitStack() as stack:
        nodes = []
        for number, release in enumerate(releases.split()):
            node = start_node(folder / str(number), *flags, release=release == "old" and released)
            nodes.append(stack.enter_context(node))
            nodes[-1].wait_ready(PATIENCE_S)
            flags = ("--join", nodes[0].ask("invite")["invite"], *of_members)
        train_together(nodes, mode)
        for node in nodes:
            assert node.ask("status")["network"]["faults"] == 0, node.tail()


@pytest.mark.parametrize("mode", TABLES)
@pytest.mark.parametrize("released", ["be1a997"], indirect=True)
def test_a_fleet_is_upgraded_one_node_at_a_time(tmp_path_factory, released, mode):
    """Follows "Upgrade a fleet" in deploy/README.md. systemd restarts a node with SIGTERM."""
    folder = tmp_path_factory.mktemp("u")
    first, of_members = write_run(folder, released, mode)
    with ExitStack() as stack:

        def start(number, flags, release=None):
            node = stack.enter_context(start_node(folder / str(number), *flags, release=release))
            node.wait_ready(PATIENCE_S)
            return node

        nodes = [start(0, first, released)]
        later = ("--join", nodes[0].ask("invite")["invite"], *of_members)
        nodes += [start(number, later, released) for number in (1, 2)]
        steps = train_together(nodes, mode)
        for number, flags in enumerate([first, later, later]):
            before = nodes[number].ask("status")
            assert exit_code_of_status(nodes[number]) == 0, "the new command reads the old node"
            assert nodes[number].stop() == 0
            node = nodes[number] = start(number, flags)
            steps = train_together(nodes, mode, steps)
            after = node.wait_until(lambda status: status["healthy"], PATIENCE_S)
            assert exit_code_of_status(node) == 0
            assert after["node"]["peer_id"] == before["node"]["peer_id"]
            assert after["run"]["run_id"] == before["run"]["run_id"]
            assert [each.ask("status")["network"]["faults"] for each in nodes] == [0, 0, 0]


def exit_code_of_status(node):
    status = [*MURMURA, "status", "--state-dir", node.paths.state_dir]
    return subprocess.run(status, capture_output=True, check=False, timeout=PATIENCE_S).returncode


@pytest.mark.parametrize("joiner", ["old", "new"])
@pytest.mark.parametrize("released", ["8c3400d"], indirect=True)
def test_a_joiner_learns_which_release_is_too_old(tmp_path_factory, released, joiner):
    folder = tmp_path_factory.mktemp("o")
    flags, of_members = write_run(folder, released, "collective")
    of_first, of_second = (None, released) if joiner == "old" else (released, None)
    with start_node(folder / "0", *flags, release=of_first) as first:
        first.wait_ready(PATIENCE_S)
        flags = ("--join", first.ask("invite")["invite"], *of_members)
        with start_node(folder / "1", *flags, release=of_second) as second:
            second.wait_ready(PATIENCE_S)
            refusal = f"Murmura 0.10.0 cannot share a run with {__version__}: upgrade it"
            second.wait_until(lambda status: refusal in str(status), PATIENCE_S)
            assert refusal in second.log.read_text()
            assert [node.ask("status")["network"]["faults"] for node in (first, second)] == [0, 0]


@pytest.mark.parametrize("released", ["be1a997"], indirect=True)
@pytest.mark.parametrize("variant", ["recipe", "own data", "verified"])
def test_each_workload_and_defence_averages_with_an_earlier_release(
    tmp_path_factory, released, variant
):
    folder = tmp_path_factory.mktemp("m")
    flags = ("--run", str(run_file_of(variant, folder, released)))
    with ExitStack() as stack:
        nodes = []
        for number, release in enumerate([released, None]):
            node = start_node(folder / str(number), *flags, *USUAL, release=release)
            nodes.append(stack.enter_context(node))
            node.wait_ready(PATIENCE_S)
            flags = ("--join", nodes[0].ask("invite")["invite"], "--data", str(folder / "text.txt"))
        for node in nodes:
            node.wait_until(
                lambda status: status["services"].get("collective", {}).get("group") == 2,
                PATIENCE_S,
            )
            assert node.ask("status")["network"]["faults"] == 0, node.tail()


@pytest.mark.skipif(
    torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this CPU has only one kernel"
)
@pytest.mark.parametrize("released", ["be1a997"], indirect=True)
@pytest.mark.parametrize("method", ["diloco", "lion", "one_byte"])
def test_any_cpu_ends_with_the_bits_of_an_earlier_release(tmp_path_factory, released, method):
    folder = tmp_path_factory.mktemp("m")
    (run := folder / "run.toml").write_text(
        f'name = "mixed"\nmode = "collective"\n{DIGITS}[training]\nsteps = {STEPS}\n[collective]\n'
        f'method = "{method}"\nlocal_steps = 5\npeers_to_start = 2\nearly_share = 1.0\n'
        "gather_floor_s = 30\n"
    )
    old_cpu = {"command": MURMURA, "environ": os.environ | {"ATEN_CPU_CAPABILITY": "default"}}
    with ExitStack() as stack:
        nodes, flags, models = [], ("--run", str(run)), []
        for number, options in enumerate([released, old_cpu]):
            node = LocalNode(folder / str(number), *flags, *USUAL, **options)
            nodes.append(stack.enter_context(node))
            node.wait_ready(PATIENCE_S)
            flags = ("--join", nodes[0].ask("invite")["invite"])
        for node, options in zip(nodes, [released, old_cpu], strict=True):
            status = node.wait_until(
                lambda status: status["services"].get("collective", {}).get("finished"), PATIENCE_S
            )
            assert status["services"]["collective"]["group"] == 2
            path = node.paths.state_dir / "model.safetensors"
            export = [*options["command"], "export", path, "--state-dir", node.paths.state_dir]
            subprocess.run(export, env=options["environ"], check=True, timeout=PATIENCE_S)
            models.append(load_file(path))
    torch.testing.assert_close(*models, rtol=0, atol=0)
