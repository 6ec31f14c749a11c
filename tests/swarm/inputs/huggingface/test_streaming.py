"""A CPU streams layers from its mapped cache. `tests/devices/cases_streaming.py` has the GPU."""

import copy
import re
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface import causal_lm, frozen, loading
from murmura.swarm.inputs.huggingface.loading import Target
from murmura.swarm.inputs.huggingface.loss import example_losses
from murmura.swarm.inputs.huggingface.mixture import Balance
from murmura.swarm.inputs.huggingface.text_model import open_folder
from murmura.swarm.inputs.model_files.cache_folder import CacheFolder, caching, clear_cache
from murmura.swarm.inputs.models.residency import SLOTS, layer_bytes
from murmura.swarm.results.export.facts import describe
from murmura.swarm.results.export.writing import save_model
from murmura.swarm.runtime.hosting.speedups import Speedups
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import faq, new, write_rows
from testkit.swarm.huggingface.logits import logits_of
from testkit.swarm.huggingface.quantized import quantize_to_nf4
from testkit.swarm.huggingface.streamed import LAYERS, WIDE, streamable_run


def learner_of(run, cache=None, resident_layers_max=0, **options):
    task = open_task(run)
    with caching(run.model.folder, cache and CacheFolder(cache, resident_layers_max)):
        return Learner(run, task, task.batches(0, salt=b""), seed=0, **options)


def trained(learner):
    losses = learner.train_batch().loss, learner.evaluate().loss, learner.train_batch().loss
    return losses, learner.flat.tolist()


def resident_bytes_in(folder):
    maps = Path("/proc/self/smaps").read_text()
    return 1024 * sum(map(int, re.findall(rf"{folder}/.*\n(?:.*\n)*?Rss: +(\d+)", maps)))


@pytest.mark.parametrize(("kind", "bits"), [("qwen3", 16), ("qwen3_moe", 4), ("gpt2", 8)])
def test_mapped_layers_give_the_same_bits_also_from_a_deleted_cache(tmp_path, kind, bits):
    run = streamable_run(tmp_path, kind, bits)
    expected = trained(learner_of(run))
    first, second = (learner_of(run, tmp_path / "cache") for _ in range(2))
    assert clear_cache(tmp_path / "cache") >= 0.95 * LAYERS * layer_bytes(run.model)
    assert not (tmp_path / "cache").exists()
    for learner in (first, second):
        assert learner.hosted.module.streamed_layers == LAYERS
        assert trained(learner) == expected


@pytest.mark.parametrize("kind", ["qwen3", pytest.param("qwen3_moe", marks=pytest.mark.slow)])
def test_mapped_layers_give_the_same_bits_in_bfloat16(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(frozen, "_CPU_ELEMENTS", 256)
    monkeypatch.setattr(
        "murmura.swarm.training.learner.acceleration.choose_cpu_bfloat16", lambda *_, **__: True
    )
    run = streamable_run(tmp_path, kind, 16)
    speedups = Speedups(fused=True, cpu_bfloat16=True)
    streamed = learner_of(run, tmp_path / "cache", speedups=speedups)
    assert streamed.hosted.module.streamed_layers == LAYERS
    assert trained(streamed) == trained(learner_of(run, speedups=speedups))


@pytest.mark.slow
def test_a_published_nf4_base_is_mapped_too(tmp_path):
    base = Path(streamable_run(tmp_path, "llama", 4).model.folder)
    quantize_to_nf4(base, tmp_path / "nf4")
    for file in base.glob("tokenizer*"):
        shutil.copy(file, tmp_path / "nf4")
    run = new(write_rows(tmp_path / "faq.jsonl", faq(32)), tmp_path / "nf4", rank=2, teach="skill")
    learner = learner_of(run, tmp_path / "cache")
    assert learner.hosted.module.streamed_layers == LAYERS
    assert trained(learner) == trained(learner_of(run))


def test_a_model_that_fits_is_not_mapped(tmp_path):
    learner = learner_of(streamable_run(tmp_path), tmp_path / "cache", LAYERS)
    assert not learner.hosted.module.streamed_layers
    assert not (tmp_path / "cache").exists()


@pytest.mark.skipif(not Path("/proc/self/smaps").exists(), reason="needs Linux")
def test_two_layers_are_resident_at_a_time(tmp_path):
    run = streamable_run(tmp_path, **WIDE)
    learner = learner_of(replace(run, training=replace(run.training, batch=1)), tmp_path / "cache")
    sizes = []
    for layer in learner.hosted.module.network.model.layers:
        layer.register_forward_hook(lambda *_: sizes.append(resident_bytes_in(tmp_path / "cache")))
    learner.train_batch()
    sizes.append(resident_bytes_in(tmp_path / "cache"))
    assert min(sizes) / layer_bytes(run.model) > 0.9
    assert max(sizes) / layer_bytes(run.model) < SLOTS + 0.2


def test_a_disk_that_cannot_take_the_layers_is_an_error(tmp_path, monkeypatch):
    run = streamable_run(tmp_path)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=1 << 29))
    with pytest.raises(DataError, match=r"do not fit in memory.*too little free space"):
        learner_of(run, tmp_path / "cache")


@pytest.mark.parametrize("kind", ["qwen3", "qwen3_moe"])
def test_an_export_above_the_memory_answers_alike_and_leaves_no_file(tmp_path, monkeypatch, kind):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "user"))
    monkeypatch.setattr(loading, "_WIDENED_BYTES_MAX", 0)
    run = streamable_run(tmp_path, kind, num_hidden_layers=10)
    learner = learner_of(run)
    learner.train_batch()
    save_model(tmp_path / "tuned", run, learner.hosted.parameters(), describe(run, 1))
    expected = logits_of(open_folder(tmp_path / "tuned", target=Target("cpu")))
    model = open_folder(tmp_path / "tuned", target=Target("cpu", 3 * run.model.parameters // 2))
    assert any(getattr(weight, "source", None) for weight in model.module.parameters())
    assert torch.equal(logits_of(model), expected)
    assert not list((tmp_path / "user/murmura").iterdir())


def test_packing_changes_neither_a_mixtures_loss_nor_its_balance(tmp_path, monkeypatch):
    def gradient(weight):
        module = copy.copy(learner.hosted.module)
        module.balance = Balance(active=2, layer_weight=weight)
        loss = example_losses(module, batch.x, batch.y).mean()
        return torch.autograd.grad(loss, learner.hosted.weights)

    learner = learner_of(streamable_run(tmp_path, "qwen3_moe"))
    learner.train_batch()
    batch = learner.batches(1)
    packed, unbalanced = gradient(1.0), gradient(0.0)
    assert not all(map(torch.allclose, packed, unbalanced))
    monkeypatch.setattr(causal_lm, "can_pack", lambda *_: False)
    torch.testing.assert_close(packed, gradient(1.0))
