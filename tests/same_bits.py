"""`python -m tests.same_bits COMMIT`: check that a restructuring has not changed any result.

Each variant of the collective mode plays the same scripted rounds in this checkout and in COMMIT,
in virtual time: a peer joins late, one is killed and one stops, and both return. In the other
modes, whose exchanges depend on timing, one real daemon trains alone. The final models must have the
same bits. Prints one JSON object, and exits with 1 if any differ. Each side plays the rounds with its
own copy of this file, so a change to the rounds changes the result.
"""

import hashlib
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from dataclasses import replace
from pathlib import Path

import torch
import trio
from safetensors.torch import load_file

from murmura.node.machine.control.local import LocalNode
from murmura.node.machine.host.identity import Identity
from murmura.protocols.collective.recipe import Cost
from murmura.protocols.collective.settings import CollectiveSpec
from testkit.contract.runs import write_run
from testkit.node.script import attaching
from testkit.node.script.scripts import play
from testkit.swarm.data.corpus.runs import edited
from tests.swarm.bare_modes.runs import setting_of
from tests.swarm.bare_modes.volunteer import Volunteer, in_world

ROOT = Path(__file__).resolve().parents[1]
TABLES = {
    "plain": CollectiveSpec(local_steps=8),
    "verified": CollectiveSpec(local_steps=8, aggregate="clip"),
    "one_byte": CollectiveSpec(local_steps=8, method="one_byte"),
}
KINDS = (*TABLES, "fragments", "shared", "reserve", "own data", "lion")
ALONE = {
    "gossip": {},
    "routed": {},
    "pipeline": {"stages": 1, "microbatches": 1, "evaluation_samples": 8, "batch": 8},
    "moe": {},
}
"""Changes to each run: several microbatches are summed in any order."""
PYTHON = (sys.executable, "-S", "-P")
"""-S skips murmura.pth, which would resolve the package names to the installed checkout."""


def digest(tensors):
    return hashlib.sha256(b"".join(t.numpy().tobytes() for t in tensors)).hexdigest()[:16]


async def scripted_rounds(world):
    peers = [Volunteer(world, number, Cost(0.6 + 0.17 * number)) for number in range(3)]
    for number, (one, other) in enumerate(itertools.combinations(peers, 2)):
        world.network.link(one.me, other.me).delay_s = 0.031 + 0.007 * number

    async def until_step(step):
        while peers[0].version < step:  # noqa: ASYNC110
            await trio.sleep(1.3)

    peers[0].start()
    await trio.sleep(2.1)
    peers[1].start()
    await until_step(16)
    peers[2].start()
    for step, peer, leave in ((40, peers[1], Volunteer.kill), (72, peers[2], Volunteer.stop)):
        await until_step(step)
        await leave(peer)
        await until_step(step + 16)
        peer.start()
    while not all(peer.mode.progress().finished for peer in peers):  # noqa: ASYNC110
        await trio.sleep(1.3)
    digests = set()
    for peer in peers:
        await peer.mode.export(path := world.folder / "model.safetensors", {})
        digests.add(digest(load_file(path).values()))
    return sorted(digests)


def attached(folder):
    """Scripts run in real time, so only one that trains alone is reproducible."""
    model = attaching.make_model(1)
    run = attaching.run_of(model, replace(attaching.TOGETHER, peers_to_start=1))
    return list(map(digest, play(folder, run, attaching.script(model, 1))))


def results(folder):
    torch.set_num_threads(1)
    found = {}
    for kind in KINDS:
        setting = setting_of(kind, 1, folder)
        run = replace(setting.run, table=TABLES.get(kind, setting.run.table))
        run = replace(run, security=replace(run.security, verify=kind == "verified"))
        found[kind] = in_world(replace(setting, run=run), scripted_rounds)
    return found | {"attached": attached(folder)}


def trained_alone(checkout, state_dir):
    """Return the digests of what a daemon exports. Gossip derives its seed from the identity."""
    copy = shutil.copytree(state_dir, tempfile.mkdtemp(dir=state_dir.parent), dirs_exist_ok=True)
    model = Path(copy, "export")
    command = [*PYTHON, "-m", "murmura"]
    environ = environment_of(checkout)
    flags = (str(state_dir / "run.toml"), "--threads", "1")
    with LocalNode(Path(copy), *flags, environ=environ, command=command) as node:
        node.wait_ready()
        node.wait_until(lambda status: status["services"].get(state_dir.name, {}).get("finished"))
        subprocess.check_output([*command, "export", model, "--state-dir", copy], env=environ)
    files = sorted(model.rglob("*.safetensors")) if model.is_dir() else [model]
    assert files
    return [digest(load_file(file).values()) for file in files]


def write_state_dir(folder, mode):
    """Return a directory with an identity and a run file."""
    state_dir = folder / mode
    state_dir.mkdir(mode=0o700)
    Identity.create(state_dir / "identity.key")
    path, _ = write_run(mode, state_dir, state_dir)
    text = re.sub(r"layers = \[.*", "", path.read_text())  # of each stage
    path.write_text(edited(text, **ALONE[mode]))
    return state_dir


def environment_of(checkout):
    path = os.pathsep.join([str(checkout), sysconfig.get_path("purelib")])
    return os.environ | {"PYTHONPATH": path, "MURMURA_NOTICES": "off"}


def results_of(checkout, state_dirs):
    with tempfile.TemporaryDirectory() as folder:
        command = [*PYTHON, Path(checkout, "tests/same_bits.py"), "--play", folder]
        played = json.loads(subprocess.check_output(command, env=environment_of(checkout)))
    return played | {each.name: trained_alone(checkout, each) for each in state_dirs}


def main(commit):
    with tempfile.TemporaryDirectory() as theirs, tempfile.TemporaryDirectory() as folder:
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", theirs], input=archive, check=True)
        state_dirs = [write_state_dir(Path(folder), mode) for mode in ALONE]
        before = results_of(theirs, state_dirs)
        after = results_of(ROOT, state_dirs)
    differing = [kind for kind in before if before[kind] != after[kind]]
    print(json.dumps({"before": before, "after": after, "differing": differing}))  # noqa: T201
    return int(bool(differing))


if __name__ == "__main__":
    if sys.argv[1] == "--play":
        print(json.dumps(results(Path(sys.argv[2]))))  # noqa: T201
    else:
        sys.exit(main(sys.argv[1]))
