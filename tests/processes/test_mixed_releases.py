"""Daemons of this checkout train together with those of earlier releases, which are taken from git."""

import os
import subprocess
from contextlib import ExitStack

import pytest
import torch
from safetensors.torch import load_file

from murmura.node.machine.control.local import MURMURA, LocalNode
from testkit.patience import PATIENCE_S
from testkit.processes.pipeline_nodes import USUAL
from testkit.swarm.data.corpus.runs import faq, write_rows
from testkit.swarm.huggingface.folders import make_folder
from tests.processes.releases import TEXT_MODEL, TRAINING, run_file_of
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


@pytest.mark.parametrize("releases", ["new new old", "old old new"])
@pytest.mark.parametrize("mode", TABLES)
@pytest.mark.parametrize("released", ["bafd2b1", "54ddfb1", "b028b7d", "8c3400d"], indirect=True)
def test_releases_train_together_without_protocol_faults(
    tmp_path_factory, released, mode, releases
):
    folder = tmp_path_factory.mktemp("m")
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

    def has_trained(status):
        section = status["services"].get(mode, {})
        return (section.get("step") or 0) >= STEPS and TOGETHER[mode](section)

    with ExitStack() as stack:
        nodes, flags = [], ("--run", str(run))
        for number, release in enumerate(releases.split()):
            options = released if release == "old" else {}
            node = LocalNode(folder / str(number), *flags, *USUAL, **options)
            nodes.append(stack.enter_context(node))
            node.wait_ready(PATIENCE_S)
            flags = ("--join", nodes[0].ask("invite")["invite"], "--data", str(text))
        for node in nodes:
            node.wait_until(has_trained, PATIENCE_S)
        old = [node for node, age in zip(nodes, releases.split(), strict=True) if age == "old"]
        for node in nodes:
            # On a busy machine, earlier releases blame each other for idle streams.
            assert faults_seen(node, except_of=old if node in old else ()) == 0, node.tail()


def faults_seen(node, except_of):
    total = node.ask("status")["network"]["faults"]
    excused = {other.ask("id")["peer_id"] for other in except_of}
    return total - sum(p["faults"] for p in node.ask("peers")["peers"] if p["peer_id"] in excused)


@pytest.mark.parametrize("released", ["54ddfb1"], indirect=True)
@pytest.mark.parametrize("variant", ["recipe", "own data", "verified"])
def test_each_workload_and_defence_averages_with_an_earlier_release(
    tmp_path_factory, released, variant
):
    folder = tmp_path_factory.mktemp("m")
    flags = ("--run", str(run_file_of(variant, folder, released)))
    with ExitStack() as stack:
        nodes = []
        for number, options in enumerate([released, {}]):
            node = LocalNode(folder / str(number), *flags, *USUAL, **options)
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
@pytest.mark.parametrize("released", ["54ddfb1"], indirect=True)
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


@pytest.mark.parametrize("released", ["54ddfb1"], indirect=True)
def test_a_pipeline_with_adapters_finishes_with_a_member_that_keeps_no_copies(
    tmp_path_factory, released
):
    folder = tmp_path_factory.mktemp("m")
    data, model = write_rows(folder / "faq.jsonl", faq(40)), make_folder(folder / "model")
    new = "new", data, "--model", model, "--lora", "2", "--stages", "2", "--passes", "3"
    environ = released["environ"] | {"MURMURA_STATE_DIR": str(folder / "0")}
    (run := folder / "run.toml").write_bytes(
        subprocess.check_output([*released["command"], *new], env=environ)
    )
    with LocalNode(folder / "0", "--run", str(run), "--private", *USUAL) as ours:
        ours.wait_ready(PATIENCE_S)
        flags = "--join", ours.ask("invite")["invite"], *USUAL
        with LocalNode(folder / "1", *flags, **released) as theirs:
            theirs.wait_ready(PATIENCE_S)
            ours.wait_until(lambda s: s["services"].get("pipeline", {}).get("finished"), PATIENCE_S)
            assert [node.ask("status")["network"]["faults"] for node in (ours, theirs)] == [0, 0]
