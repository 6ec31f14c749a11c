from types import SimpleNamespace

import pytest

from murmura.swarm.inputs.data.shards.cache import Cache, CacheFullError


def filled(folder):
    cache = Cache(folder, 3 * 10**6)
    for name in "abc":
        cache.path(name, "").write_bytes(bytes(10**6))
        cache.record(cache.path(name, ""))
    return cache


def test_the_oldest_file_that_is_not_kept_makes_room(tmp_path):
    cache = filled(tmp_path)
    cache.make_room(1, {tmp_path / "a"})
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a", "c"]
    assert cache.byte_count == Cache(tmp_path, 1).byte_count == 2 * 10**6


def test_a_limit_that_is_too_low_is_named_and_deletes_nothing(tmp_path):
    with pytest.raises(CacheFullError, match=r"at least 4.0 MB.*--shard-cache-mb 3"):
        filled(tmp_path).make_room(2 * 10**6, {tmp_path / "a", tmp_path / "b"})
    assert len(list(tmp_path.iterdir())) == 3


def test_only_files_that_are_needed_now_take_the_room_for_checkpoints(tmp_path, monkeypatch):
    filled(tmp_path)
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=10**8))
    cache = Cache(tmp_path, 10**9, reserved_bytes=10**8)
    with pytest.raises(CacheFullError):
        cache.make_room(1, {tmp_path / "a"}, is_early=True)
    cache.make_room(1, {tmp_path / "a"})
    assert [path.name for path in tmp_path.iterdir()] == ["a"]
