"""A node that runs out of memory explains it in its status, and does not restart in a loop."""

import pytest
import torch
import trio

from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.whole_model.out_of_memory import memory_problem
from testkit.node.collective_runs import RUN, play, train, until

GOSSIP = RUN.partition("[collective]")[0].replace("collective", "gossip")


@pytest.mark.parametrize(
    ("run", "method", "error", "text"),
    [
        (RUN, "__init__", torch.OutOfMemoryError, "GPU ran out of memory while loading"),
        (RUN, "evaluate", MemoryError, "machine ran out of memory while loading"),
        (RUN, "train_batch", torch.OutOfMemoryError, "GPU ran out of memory while training"),
        (GOSSIP, "train_batch", MemoryError, "machine ran out of memory while training"),
    ],
    ids=["building", "evaluating", "collective", "gossip"],
)
def test_it_is_a_problem_with_advice(tmp_path, monkeypatch, run, method, error, text):
    (tmp_path / "run.toml").write_text(run)
    attempts = []

    def fail(*_, **__):
        attempts.append(method)
        raise error

    async def script(world):
        node = await world.node("one", run=str(tmp_path / "run.toml"), threads=1, nice=0)
        service = await train(world, node)
        await until(service, lambda _: attempts)
        await trio.sleep(16)
        assert any(text in problem for problem in service.status()["problems"])
        assert len(attempts) == 1

    monkeypatch.setattr(Learner, method, fail)
    play(tmp_path, script)


def test_a_failed_cpu_allocation_is_recognized_among_runtime_errors():
    with pytest.raises(RuntimeError) as failure:
        torch.empty(1 << 58)
    assert memory_problem(failure.value, "training")
    assert memory_problem(RuntimeError("shapes differ"), "training") is None
