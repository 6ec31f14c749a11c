import hashlib

import pytest

from murmura.node.stored.run import model_store
from murmura.swarm.inputs.model_files.folder import PARTIAL_LIST

SHA256 = hashlib.sha256(b"list").hexdigest()


def run_with(state, name, download=None):
    folder = state / "runs" / name
    (folder / (download or "")).mkdir(parents=True)
    if download:
        (folder / "model.files").write_bytes(b"list")
        (folder / download / "weights").write_bytes(b"12345")
    return folder


@pytest.mark.parametrize("is_legacy", [False, True])
def test_a_model_is_stored_once_and_freed_with_its_last_run(tmp_path, is_legacy):
    first = run_with(tmp_path, "a", "model" if is_legacy else "model.partial")
    if not is_legacy:
        model_store.store(first, first / "model.partial")
    second = run_with(tmp_path, "b")
    assert not model_store.link_stored(second, "0" * 64, sparse=False)
    assert model_store.link_stored(second, SHA256, sparse=False)
    assert (first / "model/weights").samefile(second / "model/weights")
    model_store.release(first)
    assert model_store.unshared_bytes(second) == 5
    model_store.release(second)
    assert not list(tmp_path.rglob("weights"))


def test_a_partial_model_serves_only_pipelines(tmp_path):
    first, second = run_with(tmp_path, "a", "model"), run_with(tmp_path, "b")
    (first / "model" / PARTIAL_LIST).touch()
    assert not model_store.link_stored(second, SHA256, sparse=False)
    assert model_store.link_stored(second, SHA256, sparse=True)


def test_a_users_own_model_is_neither_shared_nor_deleted(tmp_path):
    first, second = run_with(tmp_path, "a", "own"), run_with(tmp_path, "b")
    (first / "model").symlink_to(first / "own")
    assert not model_store.link_stored(second, SHA256, sparse=False)
    model_store.release(first)
    assert (first / "model/weights").exists()


def test_a_model_reaches_only_the_runs_that_may_reuse_it(tmp_path):
    first, second = run_with(tmp_path, "a", "model"), run_with(tmp_path, "b")
    assert not model_store.link_stored(second, SHA256, sparse=False, may_reuse=second.__eq__)
    assert model_store.link_stored(second, SHA256, sparse=False, may_reuse=first.__eq__)


@pytest.mark.parametrize("published", [False, True])
def test_supplying_a_config_does_not_unlock_the_weights_of_another_run(tmp_path, published):
    first, second = (run_with(tmp_path, name, "model.partial") for name in "ab")
    (second / "model.partial/weights").unlink()
    for folder in (first, second):
        (folder / "model.partial" / PARTIAL_LIST).touch()
        model_store.store(folder, folder / "model.partial", published=published)
    assert (first / "model/weights").exists()
    assert not (second / "model/weights").exists()
    assert (second / "model").resolve().stem == SHA256
