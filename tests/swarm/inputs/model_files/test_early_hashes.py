"""A shard is hashed while others are still downloading."""

import hashlib
from queue import Queue

from murmura.swarm.inputs.model_files import early_hashes, recent_hashes
from murmura.swarm.inputs.model_files.folder import hashed_file
from testkit.patience import PATIENCE_S


def test_a_file_is_hashed_once_it_has_arrived_and_not_again(tmp_path, monkeypatch):
    hashes = Queue()
    monkeypatch.setattr(early_hashes, "_POLL_S", 0.001)
    monkeypatch.setattr(recent_hashes, "remember", lambda _, sha256: hashes.put(sha256))
    (blob := tmp_path / "blob").write_bytes(b"weights")
    with early_hashes.hashing_on_arrival([tmp_path / "missing", shard := tmp_path / "shard"]):
        shard.symlink_to(blob)
        early = hashes.get(timeout=PATIENCE_S)
    assert early == hashed_file(shard).sha256 == hashlib.sha256(b"weights").hexdigest()
    assert hashes.empty()
