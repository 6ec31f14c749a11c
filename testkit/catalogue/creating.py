"""Runs `murmura new` for checkpoints at their full size, in a process that uses a stand-in Hub.

A whole-model run downloads and hashes every weight, which is over a terabyte for the catalogue. So
for it the sparse files are put in the Hub cache, and their hashes are made up.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

from murmura.node.commands.cli import entry
from murmura.protocols.run import HuggingFaceSpec, RunSpec, run_from_plain
from murmura.protocols.run.files import NamedFile
from murmura.swarm.inputs.model_files import folder as model_files
from murmura.swarm.runtime.system.readings import peak_resident_bytes
from testkit.catalogue.checkpoint import Checkpoint
from testkit.catalogue.folders import write_sparse
from testkit.catalogue.memory import need_bytes, spec_of
from testkit.catalogue.models import CATALOGUE
from testkit.fakes.local_hub import COMMIT, MODEL, LocalHub, serving

_OPTIONS = ("--lora", "16", "--base-bits", "4", "--memory", "200GB")
_SENT_BYTES_MAX = 32 << 20
_real_hash = model_files.hashed_file


class RefusedError(Exception):
    """`murmura new` has failed. The message is the end of its report."""


@contextmanager
def creator() -> Iterator[Callable[[str], dict[str, Any]]]:
    """Yield a function that tries a checkpoint by name, and returns `problem` and `peak_gb`.

    The peak is an upper bound, because the process also holds the Hub and earlier trials' modules.
    """
    with tempfile.TemporaryDirectory() as home, socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        environ = os.environ | LocalHub(f"http://127.0.0.1:{port}").environ(Path(home))
        command = [sys.executable, "-m", "testkit.catalogue.creating", home, str(port)]
        pipe, root = subprocess.PIPE, Path(__file__).parents[2]
        with subprocess.Popen(
            command, stdin=pipe, stdout=pipe, env=environ, cwd=root, text=True
        ) as child:

            def create(name: str) -> dict[str, Any]:
                assert child.stdout is not None
                print(name, file=child.stdin, flush=True)
                return dict(json.loads(child.stdout.readline()))

            yield create


def new(model: str, folder: Path, *options: str) -> RunSpec:
    """Run the command in this process, on a small table in `folder`. Raises RefusedError."""
    rows = "".join(f"Where is crate {n}?,On shelf {7 * n}.\n" for n in range(24))
    (data := folder / "faq.csv").write_text(f"question,answer\n{rows}")
    words = ["new", str(data), "--model", model, "--state-dir", str(folder / "state"), *options]
    with redirect_stdout(io.StringIO()) as text, redirect_stderr(io.StringIO()) as report:
        code = entry.run(words)
    if code:
        raise RefusedError(" ".join(report.getvalue().split())[-500:])
    return run_from_plain(tomllib.loads(text.getvalue()))


def _check(checkpoint: Checkpoint, work: Path, cache: Path, port: int) -> None:
    source = write_sparse(checkpoint, work / "source")
    files = filter(Path.is_file, source.rglob("*"))
    hashes = {path.relative_to(source).as_posix(): _hashed(path).sha256 for path in files}
    with serving(source, hashes, "model", port) as hub:
        hub.bytes_left = _SENT_BYTES_MAX
        staged = _in_stages(checkpoint, work)
        snapshot = cache / f"models--{MODEL.replace('/', '--')}" / "snapshots" / COMMIT
        shutil.copytree(source, snapshot, copy_function=os.link)
        with patch.object(model_files, "hashed_file", _hashed):
            whole = new(MODEL, work, *_OPTIONS)
    runs = [whole, staged] if staged else [whole]
    assert len({run.model.require(HuggingFaceSpec).sha256 for run in runs}) == 1, "hashes differ"
    for run in runs:
        uses_template = "<|im_start|>assistant" in repr(run.data)
        assert uses_template == bool(checkpoint.template_file), "wrong chat format"
        context = run.model.require(HuggingFaceSpec).context
        listed = spec_of(checkpoint, bits=4, is_split=run is staged, context=context)
        ratio = need_bytes(replace(run, model=listed)) / need_bytes(run)
        assert abs(ratio - 1) < 0.03, f"the manual's memory is {ratio:.2f} of the run's"


def _in_stages(checkpoint: Checkpoint, work: Path) -> RunSpec | None:
    try:
        run = new(MODEL, work, *_OPTIONS, "--stages", "4", "--upload", "1000Mbit")
    except RefusedError as error:
        if checkpoint.no_pipeline and checkpoint.no_pipeline in str(error):
            return None
        raise
    assert not checkpoint.no_pipeline, "the split was not refused"
    return run


def _hashed(path: Path) -> NamedFile:
    if path.suffix != ".safetensors":
        return _real_hash(path)
    return NamedFile(path.name, path.stat().st_size, hashlib.sha256(path.name.encode()).hexdigest())


def _serve(home: Path, port: int) -> None:
    for name in sys.stdin:
        with suppress(OSError):
            Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        problem = ""
        with tempfile.TemporaryDirectory(dir=home) as work:
            try:
                _check(CATALOGUE[name.strip()], Path(work), home / "hub", port)
            except (RefusedError, AssertionError) as error:
                problem = repr(error)
        shutil.rmtree(home / "hub", ignore_errors=True)
        result = {"problem": problem, "peak_gb": round(peak_resident_bytes() / 1e9, 2)}
        sys.stdout.write(f"{json.dumps(result)}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    _serve(Path(sys.argv[1]), int(sys.argv[2]))
