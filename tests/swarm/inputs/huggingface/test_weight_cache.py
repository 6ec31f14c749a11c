"""A model is quantized once, and no state of its cache changes what it computes."""

import errno
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
import trio

from murmura.node.stored.checkpoints.room import Room
from murmura.swarm.inputs.huggingface import frozen, stored, weight_cache
from murmura.swarm.inputs.huggingface.network import WHOLE, build
from murmura.swarm.inputs.huggingface.opening import describe
from murmura.swarm.inputs.huggingface.weight_cache import WeightCache
from murmura.swarm.inputs.model_files.cache_folder import QUANTIZED, CacheFolder, caching
from murmura.swarm.inputs.models.cut import cut_of
from murmura.swarm.training.learner.workers.messages import Setup
from murmura.swarm.training.learner.workers.worker import Worker
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.folders import make_folder
from testkit.swarm.huggingface.quantized import make_mxfp4, read_tensors, write_shards
from tests.swarm.inputs.huggingface.runs import TOKENS

WEIGHT = torch.linspace(-1, 1, 128).view(2, 64).bfloat16()
ENTRY_BYTES = 128 + 4 + 8
EXPECTED = frozen.freeze(WEIGHT, 8).widened()


@pytest.fixture
def quantize(monkeypatch):
    monkeypatch.setattr(weight_cache, "RESERVE_BYTES", 1000)
    monkeypatch.setattr(frozen, "quantize_matrix", counted := Mock(wraps=frozen.quantize_matrix))
    return counted


def loads_correctly(cache, name="a"):
    return torch.equal(
        cache.frozen(name, lambda: frozen.freeze(WEIGHT.clone(), 8), 8, original=1).widened(),
        EXPECTED,
    )


@pytest.mark.parametrize(("bits", "cut"), [(4, WHOLE), (8, cut_of(layers=3, stages=3, stage=0))])
def test_a_second_load_quantizes_nothing(tmp_path, quantize, bits, cut):
    if bits == 4:
        pytest.importorskip("bitsandbytes")
    folder = make_folder(tmp_path / "model", kind="mixtral", hidden_size=64, num_local_experts=2)
    spec = replace(describe(folder, rank=2)[0], base_bits=bits)
    with caching(spec.folder, CacheFolder(tmp_path / QUANTIZED)):
        expected = build(spec, cut, 0)(TOKENS)
        calls = quantize.call_count
        assert torch.equal(build(spec, cut, 0)(TOKENS), expected)
    assert quantize.call_count == calls > 0


def test_a_weight_is_widened_again_only_if_its_source_has_changed(tmp_path, quantize, monkeypatch):
    monkeypatch.setattr(stored, "widen_mxfp4", widen := Mock(wraps=stored.widen_mxfp4))
    folder = make_mxfp4(tmp_path / "model", hidden_size=64)
    spec = replace(describe(folder, rank=2, files=2)[0], base_bits=8)
    with caching(spec.folder, CacheFolder(tmp_path / QUANTIZED)):
        build(spec, WHOLE, 0)
        tensors = read_tensors(folder)
        tensors["model.layers.1.mlp.experts.down_proj_scales"] += 1
        write_shards(folder, tensors)
        widen.reset_mock()
        found = build(spec, WHOLE, 0)(TOKENS)
    assert widen.call_count == 1
    assert torch.equal(found, build(spec, WHOLE, 0)(TOKENS))


@pytest.mark.slow
def test_the_workers_of_further_devices_use_the_cache(tmp_path, quantize):
    rows = write_rows(tmp_path / "faq.jsonl", faq(20))
    run = new(rows, make_folder(tmp_path / "model"), rank=2, base_bits=8)
    setup = Setup(run=run, seed=0, sample_shape=None, spare_bytes=None, threads=1)
    plain = replace(setup, weight_cache=CacheFolder(tmp_path / QUANTIZED)).to_plain()
    for is_first in (True, False):
        quantize.reset_mock()
        Worker(Mock(), {"setup": plain, "device": "cpu"})
        assert quantize.called == is_first


@pytest.mark.slow
def test_a_damaged_or_outdated_file_is_replaced(tmp_path, quantize):
    WeightCache(tmp_path).frozen("a", lambda: frozen.freeze(WEIGHT.neg(), 8), 8, original=2)
    assert loads_correctly(WeightCache(tmp_path))
    (path,) = tmp_path.iterdir()
    good = path.read_bytes()
    flipped = [good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :] for at in range(len(good))]
    for damaged in (b"", good[:-1], good.replace(b'"I8"', b'"U8"'), *flipped):
        path.write_bytes(damaged)
        assert loads_correctly(WeightCache(tmp_path))
        assert path.read_bytes() == good


def test_it_leaves_a_reserve_and_its_own_size_free(tmp_path, quantize, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=1000 + 3 * ENTRY_BYTES))
    for _ in range(2):
        cache = WeightCache(tmp_path)
        assert all(loads_correctly(cache, name) for name in "abcd")
        assert sorted(path.name[0] for path in tmp_path.iterdir()) == ["a", "b"]


def test_a_failed_write_leaves_no_file(tmp_path, quantize, monkeypatch):
    write = Mock(side_effect=OSError(errno.EDQUOT, "quota exceeded"))
    monkeypatch.setattr(weight_cache, "write_safetensors", write)
    cache = WeightCache(tmp_path)
    assert all(loads_correctly(cache, name) for name in "ab")
    assert (write.call_count, list(tmp_path.iterdir())) == (1, [])


def test_the_caches_of_all_runs_give_way_to_a_checkpoint(tmp_path, quantize):
    for run in "ab":
        (tmp_path / run).mkdir()
        WeightCache(tmp_path / run / QUANTIZED).frozen(
            "a", lambda: frozen.freeze(WEIGHT.clone(), 8), 8, original=1
        )
    assert trio.run(Room(tmp_path / "a", tmp_path).evict)
    assert not list(tmp_path.glob("*/*"))
