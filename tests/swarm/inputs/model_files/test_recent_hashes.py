"""The next command does not hash unchanged weights again."""

import hashlib
import os

import pytest

from murmura.swarm.inputs.model_files import folder, recent_hashes

NOTED = "0" * 64


@pytest.fixture
def weights(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(recent_hashes, "_BYTES_MIN", 1)
    (path := tmp_path / "model.safetensors").write_bytes(b"weights")
    return path


def hash_in_a_new_process(path):
    folder._hashed_once.cache_clear()
    return folder.hashed_file(path).sha256


@pytest.mark.parametrize(
    "change",
    [
        lambda weights, entry: weights.write_bytes(b"other weights"),
        lambda weights, entry: os.utime(weights, (0, 0)),
        lambda weights, entry: os.utime(entry, (0, 0)),
        lambda weights, entry: entry.write_text(NOTED[:9]),
    ],
)
def test_a_hash_is_reused_until_it_may_be_wrong(weights, change):
    hash_in_a_new_process(weights)
    (entry,) = weights.parent.glob("murmura/*")
    entry.write_text(NOTED)
    assert hash_in_a_new_process(weights) == NOTED
    change(weights, entry)
    assert hash_in_a_new_process(weights) == hashlib.sha256(weights.read_bytes()).hexdigest()


def test_a_cache_that_cannot_be_written_is_skipped(weights):
    (weights.parent / "murmura").touch()
    assert hash_in_a_new_process(weights) == hashlib.sha256(b"weights").hexdigest()
