"""Memory that another program takes for a while, and GPUs that a node cannot use."""

import pytest
import torch
import trio

from murmura.node.daemon.training import gpu_watch
from murmura.node.errors import ConfigError
from murmura.node.machine.host import gpu_memory
from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.forecast import memory as forecast
from murmura.node.stored.run_file.reading import read_run_file
from murmura.swarm.pipeline.stage.model import open_stage
from murmura.swarm.runtime.hosting import memory
from murmura.swarm.training.learner import microbatches
from murmura.swarm.training.learner.learner import Learner
from testkit.node.collective_runs import play, train, until
from testkit.node.host.machines import machine_with
from tests.devices.card import NAME
from tests.devices.learners import byte_run, learner_of
from tests.devices.runs import TABLES, write_run


@pytest.fixture(autouse=True)
def _short_waits(card, monkeypatch):
    card.require_simulation()
    monkeypatch.setattr(memory, "_CALLS_MIN", 2)
    monkeypatch.setattr(microbatches, "_WAITS_S", (0.0, 0.0))
    monkeypatch.setattr(gpu_watch, "_RETEST_S", 1.0)
    monkeypatch.setenv(gpu_watch.RESTARTS, "0")


def passes_of_a_step(card, learner):
    card.calls.clear()
    assert learner.train_batch().finite
    return card.calls["nll_loss_forward"] + card.calls["nll_loss2d_forward"]


@pytest.mark.parametrize("is_metal", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_step_waits_for_memory_and_later_ones_are_whole_again(
    card, tmp_path, monkeypatch, is_metal
):
    learner = learner_of(byte_run(tmp_path), NAME)
    # Four refusals exhaust the ways to use less.
    monkeypatch.setattr(microbatches, "release_cache", lambda _: card.refused == 6 and card.reset())
    card.capacity, card.is_metal = 0, is_metal
    assert [passes_of_a_step(card, learner) for _ in range(3)] == [8, 8, 1]
    assert learner.hosted.module.activation_budget > 1 << 30


def test_a_learner_that_started_beside_another_program_grows(card, tmp_path):
    card.capacity = card.used + 400_000
    learner = learner_of(byte_run(tmp_path), NAME)
    card.reset()
    assert passes_of_a_step(card, learner) > passes_of_a_step(card, learner) == 1


def test_a_stage_computes_whole_microbatches_again(card, tmp_path):
    stage = open_stage(read_run_file(write_run(tmp_path, "pipeline", layers=1)), 0, "cuda")
    tokens = torch.zeros(8, 16, dtype=torch.uint8)

    def products():
        card.products = 0
        stage.retrying(lambda: stage.evaluate(tokens, tokens))
        return card.products

    whole = products()
    card.allocation_max = 100_000
    products()
    card.reset()
    assert products() > whole == products()
    assert stage.module.activation_budget > 1 << 30  # the last stage needs no cache


def on_a_node(folder, mode, script, **settings):
    async def start(world):
        run_file = write_run(folder, mode, steps=100_000, layers=1)
        node = await world.node(run=str(run_file), threads=1, nice=0, **settings)
        await script(await train(world, node), node.machine.lifecycle)

    play(folder, start)


@pytest.mark.parametrize(
    "mode", ["collective", *(pytest.param(m, marks=pytest.mark.slow) for m in ("gossip", "moe"))]
)
def test_a_node_that_ran_out_of_memory_restarts_only_when_there_is_more(
    card, tmp_path, monkeypatch, mode
):
    def beside_a_game(*arguments, train_batch=Learner.train_batch):
        card.capacity = 0
        return train_batch(*arguments)

    async def script(service, lifecycle):
        await until(service, lambda status: "ran out of memory" in str(status["problems"]))
        await trio.sleep(5)
        assert lifecycle.takes_work
        card.reset()
        await lifecycle.drain_asked.wait()
        assert lifecycle.starts_again

    monkeypatch.setattr(Learner, "train_batch", beside_a_game)
    on_a_node(tmp_path, mode, script)


def test_a_gpu_that_keeps_failing_restarts_the_node_after_a_wait(card, tmp_path, monkeypatch):
    def failing(*arguments, train_batch=Learner.train_batch):
        card.is_faulty = True
        return train_batch(*arguments)

    async def script(service, lifecycle):
        status = await until(service, lambda status: "after a wait" in str(status["problems"]))
        assert "launch failure" in status["problems"][0]
        assert lifecycle.takes_work
        await lifecycle.drain_asked.wait()
        assert lifecycle.starts_again

    monkeypatch.setattr(gpu_watch, "restart_wait_s", lambda *_: 3.0)
    monkeypatch.setattr(Learner, "train_batch", failing)
    on_a_node(tmp_path, "collective", script)


@pytest.mark.slow
def test_a_gpu_that_was_full_at_the_start_is_tested_again(card, tmp_path, monkeypatch):
    answers = [(8 << 30,), ()]

    async def script(service, lifecycle):
        await until(service, lambda status: "out of memory" in str(status["warnings"]))
        await lifecycle.drain_asked.wait()
        assert (lifecycle.starts_again, answers) == (True, [])

    card.capacity = 0
    monkeypatch.setattr(gpu_watch, "measure_free_bytes", lambda _: answers.pop())
    on_a_node(tmp_path, "collective", script)


@pytest.mark.sampled
@pytest.mark.parametrize("mode", TABLES)
@pytest.mark.parametrize(
    ("fault", "listed"),
    [("has_kernels", "Tesla P40, 6.1, 580.65"), ("count", "Tesla T4, 7.5, 535.1")],
)
def test_the_status_names_an_unused_gpu_and_the_remedy(
    card, tmp_path, monkeypatch, mode, fault, listed
):
    async def script(service, lifecycle):
        (warning,) = (await until(service, lambda status: status["device"] == "cpu"))["warnings"]
        assert warning.startswith("not using Tesla")
        assert "whl/cu126" in warning

    setattr(card, fault, 0)
    machine_with(tmp_path / "root", monkeypatch, "dev/dxg", listed=listed)
    monkeypatch.setattr("murmura.node.machine.host.gpu_memory._first_reading", lambda _: {})
    on_a_node(tmp_path, mode, script)


def started_with(monkeypatch, free_bytes, total_bytes):
    monkeypatch.setattr(forecast, "_SMALL_BYTES", 1 << 15)
    reading = gpu_memory.Reading(free_bytes, total_bytes)
    monkeypatch.setattr(gpu_memory, "_first_readings", {"auto": {"cuda:0": reading}})


def test_a_run_is_refused_by_the_gpus_total_memory(tmp_path, monkeypatch):
    run = read_run_file(write_run(tmp_path, "collective"))
    started_with(monkeypatch, 1, 8 << 30)
    assert "8.0 GB on the GPU" in forecast.check_fits(run, NodeConfig())
    started_with(monkeypatch, 1, 2)
    with pytest.raises(ConfigError, match="needs at least"):
        forecast.check_fits(run, NodeConfig())


@pytest.mark.sampled
@pytest.mark.parametrize("mode", TABLES)
def test_a_node_waits_for_a_gpu_that_is_busy_at_startup(card, tmp_path, monkeypatch, mode):
    answers = [(8 << 30,), (1,), ()]

    async def script(service, lifecycle):
        await lifecycle.drain_asked.wait()
        assert "other programs leave less" in service.status()["problems"][0]
        assert (lifecycle.starts_again, answers, card.products) == (True, [], 0)
        await service.drain(1.0)

    started_with(monkeypatch, 1, 8 << 30)
    monkeypatch.setattr(gpu_watch, "measure_free_bytes", lambda _: answers.pop())
    on_a_node(tmp_path, mode, script)


@pytest.mark.slow
def test_a_gpu_whose_driver_was_not_ready_is_tested_again(card, tmp_path, monkeypatch):
    answers = [(8 << 30,), ()]

    async def script(service, lifecycle):
        await lifecycle.drain_asked.wait()
        assert (lifecycle.starts_again, answers) == (True, [])

    card.count = 0
    machine_with(tmp_path / "root", monkeypatch, "dev/nvidiactl", listed="Tesla T4, 7.5, 580.1")
    monkeypatch.setattr(gpu_memory, "_first_readings", {"auto": {}})
    monkeypatch.setattr(gpu_watch, "torch_build", lambda: "cu130")
    monkeypatch.setattr(gpu_watch, "measure_free_bytes", lambda _: answers.pop())
    on_a_node(tmp_path, "collective", script)
