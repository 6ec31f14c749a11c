"""The check of `murmura run --export PATH`."""

import random
from dataclasses import replace

import pytest
import torch

from murmura.node.errors import NodeError
from murmura.node.stored.exports.destination import check_destination, exported_run
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.single_file import write_tensors
from testkit.swarm.tiny import tiny_run

RUN = tiny_run()


def write(path, run):
    write_tensors(path, {"weight": torch.ones(1)}, describe(run, 1))
    return path


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("missing/model", "does not exist"),
        ("notes.txt", "not an export"),
        (".", "not an export"),
        ("empty", "is a directory"),
        ("other", "another run"),
        ("model.gguf", "no GGUF form"),
    ],
)
def test_a_path_that_would_fail_or_lose_a_file_is_refused(tmp_path, name, reason):
    (tmp_path / "notes.txt").write_text("mine")
    (tmp_path / "empty").mkdir()
    write(tmp_path / "other", replace(RUN, name="other"))
    check_destination(tmp_path / "new", RUN)
    check_destination(write(tmp_path / "same", RUN), RUN)
    with pytest.raises(NodeError, match=reason):
        check_destination(tmp_path / name, RUN)


def test_a_gguf_file_names_its_run(tmp_path):
    from gguf import GGUFWriter

    writer = GGUFWriter(tmp_path / "model.gguf", "llama")
    writer.add_string("murmura.run_id", str(RUN.run_id))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.close()
    assert exported_run(tmp_path / "model.gguf") == RUN.run_id


def test_a_damaged_header_raises_nothing(tmp_path):
    rng = random.Random(0)
    path = write(tmp_path / "model", RUN)
    intact = path.read_bytes()
    for _ in range(100):
        path.write_bytes(intact[: rng.randrange(len(intact))] + rng.randbytes(9))
        assert exported_run(path) in (None, RUN.run_id)
