"""Earlier releases, taken from git, and runs that they can train."""

import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from murmura.node.machine.control.local import LocalNode
from testkit.processes.forked import ForkedDaemon
from testkit.swarm.data.corpus.runs import edited, faq, write_rows
from testkit.swarm.data.legacy.runs import legacy_run_file
from testkit.swarm.huggingface.folders import make_folder

RELEASES = {
    "b4a5158": ("b4a5158297b3f7c4189d755c73326fc018c8ab21", "node.cli"),
    "bafd2b1": ("bafd2b13a98a178be00b92d5958168d9f5dad727", "node.cli"),
    "54ddfb1": ("54ddfb1085ade7f5a90cd7b4e463a830bfd73e4f", "murmura"),
    "9b7ead2": ("9b7ead2ce6dfcd720a5a25d5dc2a77ef7e6547a6", "murmura"),
    "b028b7d": ("b028b7d1c097067263fa3d378cb81e4bd83f5423", "murmura"),
    "8c3400d": ("8c3400d28f40d81f2334e475a061e50d5c2b0831", "murmura"),
    "be1a997": ("be1a997952153d4100f7d35c27061b0a35b4e95f", "murmura"),
}
"""The commit of each, and the module of its command line."""
TEXT_MODEL = '[model]\nkind = "byte-transformer"\nlayers = 3\nwidth = 32\nheads = 2\ncontext = 32\n'
TRAINING = "[training]\nbatch = 6\nsteps = 1000000\nevaluate_every = 10\nevaluation_samples = 6\n"
VARIANTS = {
    "text": "local_steps = 10",
    "documents": "local_steps = 10",
    "chats": "",
    "recipe": "",
    "own data": "",
    "verified": 'local_steps = 5\naggregate = "clip"\n[security]\nverify = true',
    "lion": 'local_steps = 10\nmethod = "lion"',
    "one_byte": 'local_steps = 10\nmethod = "one_byte"',
}
"""Collective runs, with their tables. The first three are the older kinds of data."""


def run_file_of(variant, folder, released):
    """Write the file of a run without an end in sight, as far as possible with the release."""

    def ask(*words):
        environ = released["environ"] | {"MURMURA_STATE_DIR": str(folder / "node")}
        return subprocess.check_output([*released["command"], *words], env=environ, text=True)

    (text := folder / "text.txt").write_text("".join(f"{n} bottles\n" for n in range(5000)))
    if variant == "chats":
        model = make_folder(folder / "model", max_position_embeddings=64)
        run = legacy_run_file(write_rows(folder / "faq.jsonl", faq(400)), model)
        run = edited(run, steps=1_000_000, batch=2)
    elif variant in ("recipe", "own data"):
        run = ask("new", text, *(["--own-data"] if variant == "own data" else []))
        run = re.sub(r"(?m)^(steps|passes|tokens) = .*", "steps = 1000000", run)
        run = re.sub(r"(?m)^passes_max = .*", "passes_max = 1000000", run)
        run = edited(run, width=32, batch=4)
    else:
        data = ask(
            "config", "data", text, "--kind", "documents" if variant == "documents" else "text"
        )
        run = f'name = "old"\nmode = "collective"\n{data}{TEXT_MODEL}{TRAINING}'
        run += f"[collective]\n{VARIANTS[variant]}\n"
    (path := folder / "run.toml").write_text(run)
    return path


def start_node(folder, *flags, release=None):
    """Start a node of an earlier release, or else of this checkout."""
    return LocalNode(folder, *flags, **release) if release else ForkedDaemon(folder, *flags)


@pytest.fixture(scope="module", params=RELEASES)
def released(request, tmp_path_factory):
    """Return the arguments with which a `LocalNode` runs the release."""
    commit, module = RELEASES[request.param]
    folder = tmp_path_factory.mktemp("release")
    archive = subprocess.run(
        ["git", "archive", commit], cwd=Path(__file__).parents[2], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip("this checkout lacks the release's commit")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    # -S skips the `.pth` file of an editable install, which leads to this checkout.
    path = os.pathsep.join([str(folder), sysconfig.get_path("purelib")])
    return {
        "command": (sys.executable, "-S", "-P", "-m", module),
        "environ": {**os.environ, "PYTHONPATH": path},
    }
