"""A whole model in training, on whatever device."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import Tensor, nn

from murmura.protocols.run import RunSpec, run_from_plain
from murmura.swarm.inputs.data.legacy.sampler import TokenStream
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import Batch, Task, TextTask, open_task
from testkit.swarm.learner.runs import PLAIN, RUN


class SmallDevice:
    """A task on a device with room for few samples."""

    def __init__(self, task: Task, room: int) -> None:
        self._task = task
        self._room = room
        self.build = task.build
        self.at_once = task.at_once

    def loss(self, module: nn.Module, batch: Batch) -> Tensor:
        if len(batch.x) > self._room:
            raise torch.OutOfMemoryError("out of memory")
        return self._task.loss(module, batch)


def trained(run: RunSpec, wrap: Callable[[Task], Task]) -> Tensor:
    task = open_task(run)
    learner = Learner(run, wrap(task), task.batches(0, salt=b""), seed=1)
    for _ in range(3):
        assert learner.train_batch().finite
    return learner.flat.detach()


@pytest.mark.parametrize("room", [1, 2, 5])
def test_a_batch_that_does_not_fit_is_computed_in_parts(room: int) -> None:
    in_parts = trained(RUN, lambda task: SmallDevice(task, room))  # type: ignore[arg-type, return-value]
    torch.testing.assert_close(in_parts, trained(RUN, lambda task: task), rtol=1e-4, atol=1e-6)


def test_one_sample_that_does_not_fit_ends_it() -> None:
    with pytest.raises(torch.OutOfMemoryError):
        trained(RUN, lambda task: SmallDevice(task, 0))  # type: ignore[arg-type, return-value]


@pytest.mark.parametrize("kind", ["mlp", "convnet", "byte-transformer"])
def test_whatever_a_model_computes_with_is_on_its_device(kind: str) -> None:
    """Tensors of the device `meta` have no numbers, but mix with others no more than a GPU's do."""
    text = {"kind": "text", "pattern": "{stdlib}/this.py", "sha256": "0" * 64}
    reads = {"data": text} if kind == "byte-transformer" else {}
    run = run_from_plain(PLAIN | reads | {"model": {"kind": kind}})
    task = (
        TextTask(run, TokenStream(bytes(range(256)) * 100, run.data)) if reads else open_task(run)
    )
    meta = torch.device("meta")
    module = task.build(1).to(meta)
    loss = task.loss(module, task.batches(0, salt=b"")(0).to(meta))
    gradients = torch.autograd.grad(loss, list(module.parameters()))
    assert {gradient.device for gradient in gradients} == {meta}
