from __future__ import annotations

import hashlib
import math
import shutil
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import save

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.pipeline.copies.messages import Certificate, Copy, Round
from murmura.swarm.pipeline.copies.store import CopyStore
from murmura.swarm.pipeline.copies.stored import stored_state
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.stage.parts import parameter_specs
from testkit.protocols.pipeline.copies import ME, RECORD, copy_of
from testkit.swarm.tiny import tiny_run

RUN = tiny_run()


def file_of(stage=1, **changes):
    state = HostedStage(RUN, stage).state() | {"step": torch.tensor(RECORD.step)} | changes
    return save({name: tensor.clone() for name, tensor in state.items()})


def receive(store, signed, sent=None):
    copy = Copy(Round.of(RECORD), 1, "exact", hashlib.sha256(signed).digest(), len(signed))
    partial = store.partial(copy)
    partial.write_bytes(sent or signed)
    certificate = Certificate(copy=copy, record=RECORD, author=ME, made_unix_s=1.0)
    return store.accept_untrusted(partial, certificate, parameter_specs(RUN, 1))


@pytest.fixture
def store(tmp_path):
    return CopyStore(tmp_path, RUN.run_id)


def test_a_copy_outlives_the_process_and_is_dropped_once_damaged(store, tmp_path):
    stored = receive(store, file_of())
    assert store.scan() == [stored]
    HostedStage(RUN, 1).load(stored_state(tmp_path, RUN, 1, RECORD.step))
    stored.checkpoint.file.write_bytes(bytes(stored.certificate.copy.byte_count))
    assert stored_state(tmp_path, RUN, 1, RECORD.step) is None
    assert store.scan() == []
    assert not list(stored.checkpoint.folder.iterdir())


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        (lambda: (file_of(), file_of(0)), "hash"),
        (lambda: (b"no tensors",), "invalid copy"),
        (lambda: (file_of(0),), "not those of the stage"),
        (lambda: (file_of(step=torch.tensor(3)),), "another step"),
        (lambda: (file_of(step=torch.tensor(math.nan)),), "a tensor"),
    ],
)
def test_an_invalid_download_leaves_nothing(store, tmp_path, files, reason):
    with pytest.raises(RemoteProtocolError, match=reason):
        receive(store, *files())
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_copies_leave_room_for_checkpoints(store, monkeypatch):
    copy = copy_of(1)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=2 * copy.byte_count))
    with pytest.raises(OSError, match="No space"):
        store.partial(copy)
