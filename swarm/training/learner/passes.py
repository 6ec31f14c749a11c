"""The forward and backward passes of one device over a batch, or over its share of one."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Protocol

import torch
from torch import Tensor, nn

from murmura.protocols.errors import LocalProtocolError
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.training.learner.acceleration import Acceleration
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.microbatches import Microbatches


class NoOptimizer:
    """Takes the optimizer's place, and none of its memory, where a model takes no steps."""

    def __init__(self, parameters: Tensor, decayed_elements: int) -> None:
        pass

    def apply(self, gradient: Tensor, *, rate: float, step: int) -> None:
        raise LocalProtocolError("this model has no inner optimizer")

    def vectors(self) -> Mapping[str, Tensor]:
        return {}

    def scalars(self) -> Mapping[str, Tensor]:
        return {}


class Passes:
    """Computes in microbatches that fit the device.

    Args:
      loss: returns the mean over a microbatch.
    """

    def __init__(
        self,
        hosted: HostedModule,
        microbatches: Microbatches,
        loss: Callable[[nn.Module, Batch], Tensor],
        acceleration: Acceleration,
    ) -> None:
        self.hosted = hosted
        self.microbatches = microbatches
        self._loss = loss
        self.acceleration = acceleration
        self.before_waiting: Callable[[], None] = lambda: None
        """Work for the host once all backward passes are queued on the device."""
        self.reset_gradient: Callable[[], None] = hosted.reset_gradient
        """Discards what a failed pass has accumulated."""

    def compute(self, share: Batch, samples: int, *, gradient: bool) -> float:
        """Return a share's part of the mean loss over a batch of this many samples.

        With `gradient`, also accumulate its gradient. May run out of memory.
        """
        if not len(share.x):
            return 0.0
        if not gradient:
            return self.microbatches.retrying(lambda: self._evaluate(share, samples))

        def plain() -> float:
            with self.microbatches.measuring():
                return self._differentiate(share, samples)

        passes = functools.partial(self.acceleration.differentiate, plain)
        if (float16 := self.acceleration.float16) is not None:
            trial = functools.partial(self._differentiate, share.take([0]), samples)
            passes = functools.partial(float16.differentiate, passes, trial=trial)
        return self.microbatches.retrying(passes)

    def _differentiate(self, share: Batch, samples: int) -> float:
        float16 = self.acceleration.float16
        values = []
        try:
            for loss in self._losses(share, samples):
                self.hosted.backpropagate(float16.scaled(loss) if float16 else loss)
                values.append(loss.detach())
            self.before_waiting()
            return float(sum(torch.stack(values).tolist()))
        except BaseException:
            self.reset_gradient()
            raise

    @torch.no_grad()
    def _evaluate(self, share: Batch, samples: int) -> float:
        return sum(map(float, self._losses(share, samples)))

    def _losses(self, share: Batch, samples: int) -> Iterator[Tensor]:
        hosted = self.hosted
        for part in self.microbatches.split(share):
            with self.acceleration.precision():
                loss = self._loss(hosted.module, part.to(hosted.device))
            yield loss * (len(part.x) / samples)


class FurtherDevices(Protocol):
    """Devices that compute shares of a learner's batches; see `swarm.training.learner.workers`."""

    active: tuple[str, ...]
    """Those that are connected, and take part in the next batch."""
    restarts: int

    @property
    def warnings(self) -> tuple[str, ...]: ...

    def compute(self, own: Passes, batch: Batch, *, gradient: bool) -> float:
        """Like `Passes.compute` for the whole batch. The learner's accumulator receives the sum."""
        ...

    def close(self) -> None:
        """Release the devices until the next batch."""
        ...
