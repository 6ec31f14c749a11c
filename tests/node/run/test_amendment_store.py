"""Entering a phase on disk."""

import itertools
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from murmura.node.errors import NodeError
from murmura.node.stored.amendments.store import Store
from murmura.protocols.learning.validation import Validation
from murmura.protocols.owner.amendments.amendment import CONTINUE, Recut
from murmura.protocols.run import run_from_plain
from murmura.swarm.runtime.state.best import BestStore
from murmura.swarm.runtime.state.best_files import BestPart, read_history, scan_best
from murmura.swarm.runtime.state.checkpoint import scan
from murmura.swarm.runtime.state.checkpoint_tensors import write_checkpoint
from murmura.swarm.runtime.state.part import PartFacts
from testkit.protocols.chains import EMPTY, PLAIN, RUN, amended, phase

DATA = replace(RUN.data, sha256="b" * 64)


def trained(folder):
    tensors, checkpoints = {"w": torch.ones(2)}, folder / "checkpoints"
    for part in ("outer", "own"):
        write_checkpoint(checkpoints, RUN.run_id, part, 120, tensors, PartFacts(), now_unix_s=1.0)
    best = BestStore(checkpoints, RUN.run_id)
    best.retain(BestPart("model", Validation(80, 1.0)), lambda: tensors)
    best.flush(1.0)
    return Store(folder, RUN)


@pytest.mark.parametrize(
    ("change", "kept"), [({}, True), ({"step": 50}, False), ({"data": DATA}, False)]
)
def test_the_best_model_stays_only_if_it_is_comparable(tmp_path, change, kept):
    store = trained(tmp_path)
    store.schedule(
        amended(amended(EMPTY, phase=phase(**change)), phase=phase(data=change.get("data")))
    )
    store.enter_scheduled()
    current, earlier = store.checkpoint_folders().values()
    assert bool(read_history(current).best) == bool(scan_best(current, RUN.run_id)[0]) == kept
    assert bool(scan_best(earlier, RUN.run_id)[0]) != kept


@pytest.mark.parametrize(("skipped", "kept"), [(CONTINUE, 2), ("rewind", 0)])
def test_checkpoints_stay_unless_a_restart_is_among_the_new_phases(tmp_path, skipped, kept):
    store = trained(tmp_path)
    store.schedule(amended(EMPTY, phase=phase(lr=0.5), summary=CONTINUE))  # it loses a conflict
    store.enter_scheduled()
    first = amended(EMPTY, phase=phase(), summary=skipped)
    store.schedule(amended(first, phase=phase(), summary=CONTINUE))
    store.enter_scheduled()
    assert len(scan(tmp_path / "checkpoints", RUN.run_id)[0]) == kept


def test_a_crash_at_any_rename_loses_nothing_and_mixes_nothing(tmp_path, monkeypatch):
    chain, rename = amended(EMPTY, phase=phase(data=DATA)), Path.replace
    for crash_at in itertools.count():
        store, calls = trained(tmp_path / str(crash_at)), itertools.count(-crash_at)
        store.schedule(chain)
        (store.folder / "own-text").write_text("old")
        store.staged_text(DATA.sha256, own=False).write_text("new")
        with monkeypatch.context() as patch:
            patch.setattr(Path, "replace", lambda *a, n=calls: 1 / next(n) and rename(*a))
            try:
                store.enter_scheduled()
                break
            except ZeroDivisionError:
                store.enter_scheduled()
        current, earlier = store.checkpoint_folders().values()
        assert [len(scan(folder, RUN.run_id)[0]) for folder in (current, earlier)] == [0, 2]
        assert [path.read_text() for path in store.folder.glob("*text")] == ["new"]
        assert store.active().rank == chain.rank
    assert crash_at >= 6


def test_a_damaged_chain_fails_closed(tmp_path):
    store = Store(tmp_path, RUN)
    store.keep(amended(EMPTY, summary="ban"))
    file = store.files / "chain.msgpack"
    file.write_bytes(file.read_bytes().replace(b"\xa3ban", b"\xa3bun"))
    with pytest.raises(NodeError, match="cannot be read"):
        store.newest()


def test_checkpoints_from_before_a_recut_are_read_with_their_own_stages(tmp_path):
    store = Store(tmp_path, run_from_plain(PLAIN | {"mode": "pipeline"}))
    (tmp_path / "checkpoints/stage+0").mkdir(parents=True)
    cut = Recut(layers=(2, 1), hosts=((), ()))
    store.schedule(amended(store.active(), phase=phase(cut=cut)))
    store.enter_scheduled()
    assert [store.run_in(name).table.stages for name in store.checkpoint_folders()] == [2, 3]
