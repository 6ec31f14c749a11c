"""A node's speedups change rounding only, and never stop its training."""

import logging
import os
import shutil
from dataclasses import replace
from unittest import mock

import pytest
import torch
import torch.nn.functional as F

from murmura.protocols.collective.recipe import RECIPES, Budget, Cost, best_setup
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.inputs.huggingface import (
    causal_lm,
    experts,
    fused,
    grouped,
    norms,
    packing,
    row_counts,
)
from murmura.swarm.runtime.hosting import cpu_bfloat16, flat
from murmura.swarm.runtime.hosting.progress import Activity, allowing
from murmura.swarm.runtime.hosting.speedups import NO_SPEEDUPS, Speedups
from murmura.swarm.training.learner import acceleration, learner
from murmura.swarm.training.learner.task import open_task
from testkit.swarm.data.corpus.runs import new
from testkit.swarm.huggingface.families import write_family
from testkit.swarm.huggingface.gradients import write_data

ALL = Speedups(fused=True, cpu_bfloat16=True, compile=True)


@pytest.fixture
def byte_run(tmp_path):
    (tmp_path / "text.txt").write_text(" ".join(map(str, range(2000))))
    return new(tmp_path / "text.txt", context=16, edit={"layers": 2, "width": 32, "batch": 4})


def tuning_run(folder, family="qwen3", **options):
    return new(write_data(folder / "data"), write_family(family, folder / "base"), **options)


def opened(run, speedups, spare_bytes=None):
    task = open_task(run)
    batches = task.batches(0, salt=b"")
    found = learner.Learner(run, task, batches, seed=0, speedups=speedups, spare_bytes=spare_bytes)
    noise = torch.randn(found.flat.shape, generator=torch.Generator().manual_seed(0))
    found.flat.detach().add_(noise, alpha=0.02)  # new adapters have no effect
    return found


def gradient_of(found, step=0):
    found.hosted.reset_gradient()
    return found._differentiate(found.batches(step))[1].clone()


def error(found, reference, step=0):
    expected = gradient_of(reference, step)
    return float((gradient_of(found, step) - expected).norm() / expected.norm())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_fused_cross_entropy_equals_the_library(dtype):
    torch.manual_seed(0)
    logits, labels = torch.randn(7, 11, dtype=dtype, requires_grad=True), torch.randint(11, (7,))
    weights = torch.rand(7)
    plain = F.cross_entropy(logits.float(), labels, reduction="none")
    both = fused.cross_entropy(logits, labels), plain
    torch.testing.assert_close(*both)
    torch.testing.assert_close(*(torch.autograd.grad(losses @ weights, logits) for losses in both))


@pytest.mark.parametrize("is_trained", [False, True])
def test_the_fused_norm_equals_the_library(is_trained):
    torch.manual_seed(0)
    x = torch.randn(2, 5, 8, dtype=torch.float64, requires_grad=True)
    weight = torch.randn(8, dtype=torch.float64, requires_grad=is_trained)
    torch.testing.assert_close(
        norms._RmsNorm.apply(x, weight, 0.1), F.rms_norm(x, (8,), weight, 0.1)
    )
    assert torch.autograd.gradcheck(norms._RmsNorm.apply, (x, weight, 0.1))


@pytest.mark.parametrize("family", ["smollm2", pytest.param("qwen3", marks=pytest.mark.slow)])
def test_a_short_row_and_the_optimizer_take_the_plain_step(tmp_path, monkeypatch, family):
    monkeypatch.setattr(packing, "_MASKED_TOKENS_MAX", 10_000)
    monkeypatch.setattr(
        packing, "_attend_masked", masked := mock.Mock(wraps=packing._attend_masked)
    )
    monkeypatch.setattr(flat, "SPAN_ELEMENTS", 1000)
    run = tuning_run(tmp_path, family, all_weights=True)
    run = replace(run, optimizer=replace(run.optimizer, weight_decay=0.5))
    found, plain = opened(run, Speedups(fused=True)), opened(run, NO_SPEEDUPS)
    gradient = gradient_of(plain)
    assert not masked.called
    assert error(found, plain) < 1e-4
    assert masked.called
    for each in (found, plain) * 2:
        each.hosted.apply(gradient.clone(), rate=0.1)
    torch.testing.assert_close(found.flat, plain.flat)


@pytest.mark.sampled
@pytest.mark.parametrize("spare_bytes", [None, 0], ids=["kept", "recomputed"])
@pytest.mark.parametrize("family", ["qwen3", "gpt2"])
def test_fused_adapters_have_the_gradient_of_peft(tmp_path, family, spare_bytes):
    run = tuning_run(tmp_path, family, rank=4)
    found = opened(run, Speedups(fused=True), spare_bytes)
    assert any("forward" in vars(layer) for layer in found.hosted.module.modules())
    assert error(found, opened(run, NO_SPEEDUPS)) < 1e-5


@pytest.fixture
def bfloat16_cpu(monkeypatch):
    monkeypatch.setattr(cpu_bfloat16, "cpu_has_bfloat16", lambda: True)
    monkeypatch.setattr("murmura.swarm.runtime.hosting.speedups._BFLOAT16_WIDTH_MIN", 1)


@pytest.mark.parametrize("rank", [0, 4])
def test_a_cpu_trains_in_bfloat16_and_judges_updates_in_float32(tmp_path, bfloat16_cpu, rank):
    run = tuning_run(tmp_path, rank=rank)
    found, reference = opened(run, ALL), opened(run, NO_SPEEDUPS)
    assert 1e-4 < error(found, reference) < 0.05
    batch = found.batches(0)
    expected = reference.score(reference.flat, batch)
    assert found.score(found.flat, batch) == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize(("rank", "is_rounded"), [(0, False), (4, True)])
def test_a_cpu_validates_only_adapters_in_bfloat16(tmp_path, bfloat16_cpu, rank, is_rounded):
    run = tuning_run(tmp_path, rank=rank)
    found, types = opened(run, ALL), set()
    head = found.hosted.module.network.get_output_embeddings()
    head.register_forward_hook(lambda _, __, logits: types.add(logits.dtype))
    evaluation = found.evaluate(writes=True)
    assert types == {torch.bfloat16 if is_rounded else torch.float32}
    assert evaluation.sample is not None
    assert evaluation.loss == pytest.approx(opened(run, NO_SPEEDUPS).evaluate().loss, rel=0.01)


@pytest.mark.parametrize(("family", "rank"), [("qwen3", 4), ("mixtral", 4), ("mixtral", 0)])
def test_added_rows_change_no_gradient(tmp_path, bfloat16_cpu, monkeypatch, family, rank):
    """They are added in float32 here, where rounding cannot send a token to another expert."""
    monkeypatch.setattr(packing, "_MASKED_TOKENS_MAX", 10_000)
    found = opened(tuning_run(tmp_path, family, rank=rank), Speedups(fused=True))
    expected, asked = gradient_of(found), []

    def added_rows(count):
        asked.append(count)
        return row_counts.added_rows(count) + 1

    for module in (packing, experts):
        monkeypatch.setattr(module, "prepares_shapes", lambda device: True)
    for module in (packing, grouped):
        monkeypatch.setattr(module, "added_rows", added_rows)
    torch.testing.assert_close(gradient_of(found), expected, atol=1e-5, rtol=1e-4)
    assert (len(asked) > 1) == (family == "mixtral")
    assert asked


def test_few_row_counts_remain():
    padded = {count: count + row_counts.added_rows(count) for count in range(2049)}
    assert len(set(padded.values())) < 50
    assert all(0 <= rows - count < max(8, count / 8) for count, rows in padded.items())


@pytest.fixture
def compiler(monkeypatch):
    """Compile from the first step on. Append a backend to use it in place of the default."""
    backends, original = [], torch.compile

    def compile_with(function, *, options, **keywords):
        chosen = {"backend": backends[0]} if backends else {"options": options}
        return original(function, **chosen, **keywords)

    monkeypatch.setattr(acceleration, "COMPILE_AFTER_S", 0.0)
    monkeypatch.setattr(torch, "compile", compile_with)
    yield backends
    torch.compiler.reset()


def test_a_verified_run_keeps_its_bits(byte_run, bfloat16_cpu, compiler):
    table, security = (
        CollectiveSpec(aggregate="clip", local_steps=2),
        replace(byte_run.security, verify=True),
    )
    run = replace(byte_run, table=table, security=security)
    found = opened(run, ALL)
    assert error(found, opened(run, NO_SPEEDUPS)) == 0
    assert not found.passes.acceleration.is_compiled


def test_a_node_with_little_memory_neither_compiles_nor_converts(byte_run, bfloat16_cpu, compiler):
    found = opened(byte_run, ALL, spare_bytes=1000)
    assert error(found, opened(byte_run, NO_SPEEDUPS)) < 1e-5
    assert not found.passes.acceleration.is_compiled


def test_a_short_run_does_not_compile(byte_run):
    found = opened(byte_run, ALL)
    assert found.train_batch().finite
    assert not found.passes.acceleration.is_compiled


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bytes", "qwen3"])
def test_compiled_layers_have_the_same_gradient_for_any_batch_size(
    tmp_path, byte_run, compiler, monkeypatch, kind
):
    monkeypatch.setattr(causal_lm, "device_of", lambda module: torch.device("cuda"))
    if kind == "bytes" or not shutil.which("g++"):
        compiler.append("aot_eager")  # traces without generating code, which takes a minute
    run = byte_run if kind == "bytes" else tuning_run(tmp_path)
    found, reference = opened(run, Speedups(compile=True)), opened(run, NO_SPEEDUPS)
    whole = found.batches(0)
    for count in (len(whole.x), 3, 2, 1):
        found.batches = reference.batches = lambda _, n=count: whole.take(list(range(n)))
        with Activity():
            assert error(found, reference) < 1e-4
    assert found.passes.acceleration.is_compiled
    assert not any("forward" in vars(layer) for layer in found.hosted.module.modules())


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["fw", "bw"])
def test_training_continues_if_the_compiler_fails(byte_run, compiler, caplog, direction):
    from torch._dynamo.backends.common import aot_autograd

    def fail(graph, inputs):
        raise RuntimeError("no C++ compiler")

    works = dict.fromkeys(("fw_compiler", "bw_compiler"), lambda graph, inputs: graph.forward)
    compiler.append(aot_autograd(**works | {f"{direction}_compiler": fail}))
    found, reference = opened(byte_run, Speedups(compile=True)), opened(byte_run, NO_SPEEDUPS)
    caplog.set_level(logging.INFO, "murmura")
    assert [error(found, reference, step) for step in range(2)] == [0, 0]
    assert caplog.text.count("without torch.compile") == 1
    assert not found.passes.acceleration.is_compiled


@pytest.mark.slow
def test_nothing_is_compiled_in_a_directory_of_another_user(
    byte_run, compiler, monkeypatch, caplog
):
    found = opened(byte_run, Speedups(compile=True))
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    caplog.set_level(logging.INFO, "murmura")
    assert found.train_batch().finite
    assert "belongs to another user" in caplog.text
    assert not found.passes.acceleration.is_compiled


def test_compiling_is_no_stall_for_a_limited_time():
    times_s = [0.0]
    with (activity := Activity(lambda: times_s[-1])):
        with allowing(600.0):
            times_s.append(599.0)
            assert activity.stalled_seconds() == 0
            times_s.append(700.0)
            assert activity.stalled_seconds() == 100
        times_s.append(705.0)
        assert activity.stalled_seconds() == 5


def test_gpus_that_spend_their_steps_on_launches_are_planned_larger_batches(byte_run, monkeypatch):
    def planned(launch_s):
        monkeypatch.setattr(learner, "launch_seconds", lambda device, layers: launch_s)
        proportional_s = opened(byte_run, NO_SPEEDUPS)._proportional(0.07)
        cost = Cost(proportional_s / 4, 0.07 - proportional_s)
        return best_setup(Budget(1600, 32, RECIPES["fine-tuning"]), (cost,) * 8, 0.5).batches[0]

    assert (planned(0.0), planned(0.06)) == (4, 32)
