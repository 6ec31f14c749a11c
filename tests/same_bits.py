"""`python -m tests.same_bits COMMIT`: check that a restructuring has not changed any result.

Each variant of the collective mode plays the same scripted rounds in this checkout and in COMMIT,
in virtual time: a peer joins late, one is killed and one stops, and both return. The final models
must have the same bits. Prints one JSON object, and exits with 1 if any differ.
"""

import hashlib
import itertools
import json
import os
import subprocess
import sys
import sysconfig
import tempfile
from dataclasses import replace
from pathlib import Path

import torch
import trio
from safetensors.torch import load_file

from benchmarks.week.runs import setting_of
from benchmarks.week.volunteer import Volunteer
from benchmarks.week.week import in_world
from murmura.protocols.collective.recipe import Cost
from murmura.protocols.collective.settings import CollectiveSpec
from tests.node.script import test_attach
from tests.node.script.scripts import play

ROOT = Path(__file__).resolve().parents[1]
TABLES = {
    "plain": CollectiveSpec(local_steps=8),
    "verified": CollectiveSpec(local_steps=8, aggregate="clip"),
    "one_byte": CollectiveSpec(local_steps=8, method="one_byte"),
}
KINDS = (*TABLES, "fragments", "shared", "reserve", "own data", "lion")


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
    model = test_attach.make_model(1)
    run = test_attach.run_of(model, replace(test_attach.TOGETHER, peers_to_start=1))
    return list(map(digest, play(folder, run, test_attach.script(model, 1))))


def results(folder):
    torch.set_num_threads(1)
    found = {}
    for kind in KINDS:
        setting = setting_of(kind, 1, folder)
        run = replace(setting.run, table=TABLES.get(kind, setting.run.table))
        run = replace(run, security=replace(run.security, verify=kind == "verified"))
        found[kind] = in_world(replace(setting, run=run), scripted_rounds)
    return found | {"attached": attached(folder)}


def results_of(checkout, folder):
    # -S skips murmura.pth, which would resolve the package names to the installed checkout.
    path = os.pathsep.join([str(checkout), sysconfig.get_path("purelib")])
    command = [sys.executable, "-S", "-P", __file__, "--play", folder]
    return json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": path}))


def main(commit):
    with tempfile.TemporaryDirectory() as theirs:
        archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
        subprocess.run(["tar", "-x", "-C", theirs], input=archive, check=True)
        found = []
        for checkout in (theirs, ROOT):
            with tempfile.TemporaryDirectory() as folder:
                found.append(results_of(checkout, folder))
    before, after = found
    differing = [kind for kind in before if before[kind] != after[kind]]
    print(json.dumps({"before": before, "after": after, "differing": differing}))  # noqa: T201
    return int(bool(differing))


if __name__ == "__main__":
    if sys.argv[1] == "--play":
        print(json.dumps(results(Path(sys.argv[2]))))  # noqa: T201
    else:
        sys.exit(main(sys.argv[1]))
